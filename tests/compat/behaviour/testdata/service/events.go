package main

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/access"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

// kind is one of those of [scenario.Counts], or that of the event which precedes the trial.
type kind string

const (
	first   kind = "first"
	healthy kind = "healthy"
	delayed kind = "delayed"
	bad     kind = "bad"
)

// event is the only one of its entity.
type event struct {
	id   string
	kind kind

	setbacks    atomic.Int64 // calls that the passing fault has ended
	failedCalls atomic.Int64 // calls that the lasting fault has ended
}

// events has all of them by their ids.
type events map[string]*event

func newEvents() events {
	all, n := events{}, trial.Messages
	for kind, count := range map[kind]int{first: 1, healthy: n.Healthy, delayed: n.Delayed, bad: n.Bad} {
		for i := range count {
			id := fmt.Sprint(kind, "-", i)
			all[id] = &event{id: id, kind: kind}
		}
	}
	return all
}

func (e *event) meetsFaults() bool { return e.kind == delayed || e.kind == bad }

// send publishes the events of one kind.
func (all events) send(publisher message.Publisher, kind kind) {
	var messages []*message.Message
	for id, e := range all {
		if e.kind == kind {
			msg := message.NewMessage(id, []byte(id))
			msg.Metadata = message.Metadata{"event_id": id, "order_id": id, "version": "1", "tenant": "other"}
			if e.meetsFaults() {
				msg.Metadata["tenant"] = "acme"
			}
			messages = append(messages, msg)
		}
	}
	check(publisher.Publish(trial.Topic, messages...))
}

// createTables gives each event that meets faults a row in stock and one in prices.
func createTables(all events) {
	var rows []string
	for id, e := range all {
		if e.meetsFaults() {
			rows = append(rows, "('"+id+"', 0)")
		}
	}
	for _, table := range []string{"stock", "prices"} {
		must(outside.Exec("CREATE TABLE " + table + " (id varchar(20) PRIMARY KEY, n int)"))
		must(outside.Exec("INSERT INTO " + table + " VALUES ('shared', 0), " + strings.Join(rows, ", ")))
	}
	must(outside.Exec("CREATE TABLE effects (id varchar(20))"))
	must(outside.Exec("CREATE TABLE ballast (n int)"))
	must(outside.Exec(`CREATE TABLE nodes (
		id varchar(30) PRIMARY KEY, parent varchar(30), FOREIGN KEY (parent) REFERENCES nodes (id))`))
}

// hasBegun is closed at the first call for a bad event, so that the other events come after it.
var (
	hasBegun = make(chan struct{})
	begin    = sync.OnceFunc(func() {
		if trial.Passing == scenario.DatabaseOutage {
			cutDatabase()
		}
		close(hasBegun)
	})
)

// handle writes the event's effect before it meets a fault, so that each failure has something to roll back.
func (e *event) handle(ctx context.Context, tx access.Session) error {
	if e.kind == bad {
		begin()
	}
	if err := write(ctx, tx, "INSERT INTO effects VALUES ('"+e.id+"')"); err != nil || !e.meetsFaults() {
		return err
	}
	if err := e.meetPassingFault(ctx, tx); err != nil || e.kind == delayed {
		return err
	}
	return e.meetLastingFault(ctx, tx)
}

// write runs a statement in the message's transaction. The statements have no placeholders, which differ by database.
func write(ctx context.Context, tx access.Session, statement string) error {
	_, err := tx.ExecContext(ctx, statement)
	return err
}

func update(table, id string) string {
	return "UPDATE " + table + " SET n = n + 1 WHERE id = '" + id + "'"
}
