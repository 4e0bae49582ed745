// Package load publishes events while a test breaks something, and checks their effects.
package load

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// The handlers.
const (
	AsPublished = "as published" // with KeepOrder
	ByNumber    = "by number"    // with Sequence
)

// Handle adds a handler to router that writes each event to a table.
func Handle(router *message.Router, store *deduplicator.Store, handler, topic string, subscriber message.Subscriber) {
	entity := ordering.FromMetadata("entity")
	order := middleware.KeepOrder(entity)
	if handler == ByNumber {
		order = middleware.Sequence(entity, ordering.VersionFromMetadata("number"))
	}
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromMetadata("event_id"), middleware.Handlers(handler), order, middleware.Groups(50)))
	router.AddConsumerHandler(handler, topic, subscriber, func(msg *message.Message) error {
		if rand.IntN(200) == 0 {
			return errors.New("planned")
		}
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(), "INSERT INTO effects (handler, entity, number) VALUES ($1, $2, $3)",
			handler, msg.Metadata.Get("entity"), msg.Metadata.Get("number"))
		return err
	})
}

const (
	// Pace is how long the publisher waits after a batch.
	Pace = 20 * time.Millisecond

	patience = 10 * time.Minute
)

// Load has events of many entities, numbered from 1. Some are published twice, some again later, and some late.
type Load struct {
	*testing.T
	Pace *time.Ticker

	db        *sql.DB
	publisher message.Publisher
	topic     string
	handlers  []string
	end       func()
	order     [][]int // the numbers of each entity, as published first
	late      []int   // of each entity, to come after the next one; 0: none

	mu      sync.Mutex    // guards what follows
	events  int           // published, without copies
	slowest time.Duration // until a batch was published, since Slowest was called
}

// Start publishes until Finish. The handlers have db, which is PostgreSQL.
func Start(t *testing.T, db *sql.DB, entities int, publisher message.Publisher, topic string, handlers ...string) *Load {
	t.Helper()
	_, err := db.ExecContext(t.Context(), "CREATE TABLE effects (id serial PRIMARY KEY, handler text NOT NULL, entity integer NOT NULL, number integer NOT NULL)")
	require.NoError(t, err)
	l := &Load{
		T: t, Pace: time.NewTicker(Pace), db: db, publisher: publisher, topic: topic, handlers: handlers,
		order: make([][]int, entities), late: make([]int, entities),
	}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for number, last := 1, false; !last; number++ {
			last = ctx.Err() != nil
			for first := 0; first < entities; first += entities / 16 {
				l.publishBatch(first, min(first+entities/16, entities), number, last)
			}
		}
	}()
	l.end = func() { stop(); <-ended }
	t.Cleanup(l.end)
	return l
}

// publishBatch publishes the next event of some entities, and then what comes late or again.
func (l *Load) publishBatch(first, end, number int, last bool) {
	var now, then []*message.Message
	events := 0
	add := func(to *[]*message.Message, entity, number int) {
		l.order[entity] = append(l.order[entity], number)
		*to = append(*to, event(entity, number))
		events++
	}
	for entity := first; entity < end; entity++ {
		if !last && l.late[entity] == 0 && rand.IntN(30) == 0 {
			l.late[entity] = number
			continue
		}
		add(&now, entity, number)
		if l.late[entity] != 0 {
			add(&then, entity, l.late[entity])
			l.late[entity] = 0
		}
		old := l.order[entity]
		switch rand.IntN(20) {
		case 0:
			now = append(now, event(entity, number))
		case 1:
			then = append(then, event(entity, old[max(0, len(old)-1-rand.IntN(5))]))
		}
	}
	l.publish(now)
	l.publish(then) // an event that is refused does not hold back the next one of its entity in the same call
	l.mu.Lock()
	l.events += events
	l.mu.Unlock()
	<-l.Pace.C
}

func (l *Load) publish(messages []*message.Message) {
	began := time.Now()
	for err := l.publisher.Publish(l.topic, messages...); err != nil; err = l.publisher.Publish(l.topic, messages...) {
		if time.Since(began) > patience {
			l.Errorf("publish: %v", err)
			return
		}
		<-l.Pace.C
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.slowest = max(l.slowest, time.Since(began))
}

func event(entity, number int) *message.Message {
	msg := message.NewMessage(watermill.NewUUID(), nil)
	msg.Metadata = message.Metadata{"entity": strconv.Itoa(entity), "number": strconv.Itoa(number), "event_id": fmt.Sprint(entity, "/", number)}
	return msg
}

// Slowest returns how long it took at most to publish, since the last call.
func (l *Load) Slowest() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	defer func() { l.slowest = 0 }()
	return l.slowest.Round(10 * time.Millisecond)
}

// CatchUp waits until all events have their effects, and some that are published meanwhile.
func (l *Load) CatchUp(what string) {
	l.Helper()
	began, events := time.Now(), l.published()+2*len(l.order)
	l.await(events, what)
	l.Logf("%s: all is handled after %v", what, time.Since(began).Round(100*time.Millisecond))
}

func (l *Load) published() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.events
}

// await fails if the effects stop coming. It does not limit the whole wait, because the backlog depends on the machine's
// speed and on how long the faults have lasted.
func (l *Load) await(events int, what string) {
	l.Helper()
	want, seen, progressed := events*len(l.handlers), 0, time.Now()
	for {
		var effects int
		require.NoError(l, l.db.QueryRowContext(l.Context(), "SELECT COUNT(*) FROM effects").Scan(&effects))
		if effects >= want {
			return
		}
		if effects > seen {
			seen, progressed = effects, time.Now()
		}
		require.Less(l, time.Since(progressed), patience, "%s: the effects have stopped at %d of %d", what, effects, want)
		time.Sleep(100 * time.Millisecond)
	}
}

// Finish waits until least events are published, and checks that each one had its effects once, in order.
func (l *Load) Finish(least int) {
	l.Helper()
	require.Eventually(l, func() bool { return l.published() >= least }, patience, 10*time.Millisecond)
	l.end()
	l.await(l.published(), "the end")
	for _, handler := range l.handlers {
		got := make([][]int, len(l.order))
		rows, err := l.db.QueryContext(l.Context(), "SELECT entity, number FROM effects WHERE handler = $1 ORDER BY id", handler)
		require.NoError(l, err)
		for rows.Next() {
			var entity, number int
			require.NoError(l, rows.Scan(&entity, &number))
			got[entity] = append(got[entity], number)
		}
		require.NoError(l, errors.Join(rows.Err(), rows.Close()))
		for entity, want := range l.order {
			if handler == ByNumber {
				want = slices.Sorted(slices.Values(want))
			}
			require.Equal(l, want, got[entity], "effects of entity %d, %s", entity, handler)
		}
	}
	l.Logf("%d events: no effect was lost, doubled or out of order", l.published())
}
