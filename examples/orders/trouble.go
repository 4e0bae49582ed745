package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
)

// trouble is what happens to an order.
type trouble string

const (
	none          trouble = "nothing"
	comesTwice    trouble = "its events are published again later"
	comesLate     trouble = "its newest event is published first"
	handlerFails  trouble = "each handler writes and returns an error"
	handlerPanics trouble = "each handler writes and panics"
	answerLost    trouble = "each commit is done, but its answer is lost"
	publishFails  trouble = "the broker refuses the invoice after the commit"
	workerDies    trouble = "the process dies in mid-transaction"
)

// The orders have the troubles in turn, each event with each handler once. One process dies.
var troubles = []trouble{none, comesTwice, comesLate, handlerFails, handlerPanics, answerLost, publishFails, workerDies}

const orders = 24

func troubleOf(order int) trouble {
	return troubles[order%len(troubles)]
}

// traffic returns the events of an order as they are published.
func traffic(order int) []event {
	first, second, third := event{order, placed}, event{order, paid}, event{order, shipped}
	switch troubleOf(order) {
	case comesTwice:
		return []event{first, second, third, first, second}
	case comesLate:
		return []event{third, first, second}
	}
	return []event{first, second, third}
}

var errTrouble = errors.New("trouble")

// strikes reports whether an order has a trouble and it is due: once for each place, whichever
// process asks.
func (s shop) strikes(t trouble, order int, place string) bool {
	if troubleOf(order) != t {
		return false
	}
	file, err := os.OpenFile(filepath.Join(s.Dir, place), os.O_CREATE|os.O_EXCL, 0o600)
	return err == nil && file.Close() == nil
}

// work runs a handler with its troubles.
func (s shop) work(h handler, tx *sql.Tx, e event) ([]*message.Message, error) {
	outputs, err := h.work(tx, e)
	if err != nil {
		return nil, err
	}
	here := fmt.Sprintf("%s-%d-%d", h.name, e.Order, e.Status)
	switch {
	case s.strikes(handlerFails, e.Order, here):
		return nil, errTrouble
	case s.strikes(handlerPanics, e.Order, here):
		panic(errTrouble)
	case s.strikes(workerDies, e.Order, "worker"):
		os.Exit(exitDead)
	case s.strikes(answerLost, e.Order, here):
		_, _ = tx.Exec(loseAnswer)
	}
	return outputs, nil
}

// unreliablePublisher refuses some invoices.
type unreliablePublisher struct {
	message.Publisher
	shop shop
}

func (p unreliablePublisher) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		e, err := read(msg)
		if err != nil {
			return err
		}
		if p.shop.strikes(publishFails, e.Order, fmt.Sprint("publisher-", e.Order)) {
			return errTrouble
		}
	}
	return p.Publisher.Publish(topic, messages...)
}

// loseAnswer is a statement that never gets to the server. It makes loseAnswers cut the
// connection after the commit of its transaction.
const loseAnswer = "LOSE ANSWER"

func loseAnswers() sqlhook.Hook {
	var connections sync.Map
	return func(_ context.Context, e sqlhook.Event) error {
		if e.Query == loseAnswer {
			connections.Store(e.Conn, true)
			return errTrouble
		}
		if e.Step == sqlhook.CommitDone {
			if _, loses := connections.LoadAndDelete(e.Conn); loses {
				return sqlhook.ErrCut
			}
		}
		return nil
	}
}
