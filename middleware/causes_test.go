package middleware_test

import (
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// This file checks that a log line or an error leads from a user's slip to its cause.

// fullSetUps add deduplication, stale rejection and an outbox to the rig's router, in each way that a user can.
var fullSetUps = map[string]func(r *plainRig, logger middleware.Option){
	"plugin": func(r *plainRig, logger middleware.Option) {
		r.router.AddPlugin(deduplicate(r.store, byID, logger, middleware.RejectStale(byOrder, orderVersion)))
	},
	"one middleware": func(r *plainRig, logger middleware.Option) {
		outbox, _ := r.outbox()
		r.router.AddMiddleware(
			must(middleware.NewDeduplication(r.store, byID, logger, outbox, middleware.RejectStale(byOrder, orderVersion)))(r))
	},
	"two middlewares": func(r *plainRig, logger middleware.Option) {
		outbox, _ := r.outbox()
		r.router.AddMiddleware(
			must(middleware.NewDeduplication(r.store, byID, logger, outbox))(r),
			must(middleware.NewStaleRejection(r.store, byOrder, orderVersion, logger))(r))
	},
}

// infoLines records the fields of info lines by their title.
type infoLines struct {
	watermill.NopLogger
	mu    sync.Mutex
	lines map[string][]watermill.LogFields
}

func (l *infoLines) With(watermill.LogFields) watermill.LoggerAdapter { return l }

func (l *infoLines) Info(title string, fields watermill.LogFields) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lines[title] = append(l.lines[title], maps.Clone(fields))
}

func (l *infoLines) titled(title string) []watermill.LogFields {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.lines[title])
}

// onTwoHandlers runs a test for each of the fullSetUps. The handlers "mail" and "stock" both read the topic "orders".
func onTwoHandlers(t *testing.T, test func(r *plainRig, log *infoLines)) {
	t.Helper()
	for name, protect := range fullSetUps {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r, log := newPlainRig(t), &infoLines{lines: map[string][]watermill.LogFields{}}
			protect(r, middleware.Logger(log))
			r.router.AddConsumerHandler("mail", "orders", r.broker, effect)
			r.router.AddConsumerHandler("stock", "orders", r.broker, effect)
			r.run(r.router)
			test(r, log)
		})
	}
}

func TestEachHandlersFirstDuplicateIsLoggedWithoutItsIDs(t *testing.T) {
	t.Parallel()
	const title = "First duplicate is dropped; the debug level shows each one"
	onTwoHandlers(t, func(r *plainRig, log *infoLines) {
		sendThreeEvents := func() {
			for _, id := range []string{"1", "2", "3"} {
				r.publish("orders", orderEvent{id: id, order: "a", version: id}.message())
			}
		}
		sendThreeEvents()
		require.Empty(r, log.titled(title))

		sendThreeEvents()
		r.want(6, "SELECT COUNT(*) FROM effects")
		require.ElementsMatch(r, []watermill.LogFields{
			{"handler": "mail", "topic": "orders"}, {"handler": "stock", "topic": "orders"},
		}, log.titled(title))
	})
}

func TestEachHandlersFirstStaleEventHintsAtVersionsThatDoNotGrow(t *testing.T) {
	t.Parallel()
	onTwoHandlers(t, func(r *plainRig, log *infoLines) {
		for id := range 4 {
			r.publish("orders", orderEvent{id: strconv.Itoa(id), order: "a", version: strconv.Itoa(9 - id)}.message())
		}

		lines := log.titled("Event is stale and is dropped")
		require.Len(r, lines, 6)
		var hinted []string
		for _, line := range lines {
			if hint, ok := line["hint"]; ok {
				require.Contains(r, hint, "do not grow")
				hinted = append(hinted, fmt.Sprint(line["handler"], " ", line["key"]))
			}
		}
		require.ElementsMatch(r, []string{"mail 1", "stock 1"}, hinted)
	})
}

// firstFailure runs a handler with outputs, and returns the first logged error that contains sql.ErrTxDone's text.
func (r *plainRig) firstFailure(protect func(*plainRig, middleware.Option), handler message.NoPublishHandlerFunc) (text string) {
	r.Helper()
	protect(r, middleware.Logger(r.log))
	r.router.AddHandler("stock", "orders", r.source, "confirmed", &r.out, func(msg *message.Message) ([]*message.Message, error) {
		return []*message.Message{event("output")}, handler(msg)
	})
	r.run(r.router)
	wait.Deliver(r, r.source.messages, orderEvent{id: "1", order: "a", version: "1"}.message())
	wait.Until(r, "the handler's failure", func() bool {
		for _, entry := range r.log.Errors() {
			if text = fmt.Sprint(entry.Err); strings.Contains(text, sql.ErrTxDone.Error()) {
				return true
			}
		}
		return false
	})
	return text
}

func TestHandlerThatEndsItsTransactionIsToldSo(t *testing.T) {
	t.Parallel()
	txOf := func(msg *message.Message) *sql.Tx { return middleware.Tx(msg.Context()) }
	for slip, test := range map[string]struct {
		handler message.NoPublishHandlerFunc
		want    string
	}{
		"deferred rollback": {func(msg *message.Message) error {
			defer func() { _ = txOf(msg).Rollback() }()
			return effect(msg)
		}, "leave Rollback out"},
		"statement after a rollback": {func(msg *message.Message) error {
			return errors.Join(txOf(msg).Rollback(), effect(msg))
		}, "leave Rollback out"},
		"commit": {func(msg *message.Message) error {
			defer func() { _ = txOf(msg).Rollback() }()
			return errors.Join(effect(msg), txOf(msg).Commit())
		}, "the handler ended the transaction itself"},
	} {
		for name, protect := range fullSetUps {
			t.Run(slip+"/"+name, func(t *testing.T) {
				t.Parallel()
				onOnePlain(t, func(r *plainRig) {
					text := r.firstFailure(protect, test.handler)
					require.Contains(r, text, test.want)
					require.Equal(r, 1, strings.Count(text, "the handler ended")+strings.Count(text, "leave Rollback out"), text)
				})
			})
		}
	}
}

func TestEndOfAnotherTransactionIsNotBlamedOnARollback(t *testing.T) {
	t.Parallel()
	r, other := newPlainRig(t), must(testdb.Open(t, testdb.SQLite).BeginTx(t.Context(), nil))(t)
	noError(t, other.Rollback())
	text := r.firstFailure(fullSetUps["one middleware"], func(*message.Message) error { return other.Commit() })
	require.Equal(t, sql.ErrTxDone.Error(), text)
}

func TestRoutersMiddlewareThatIsAddedAfterAHandlersIsToldSo(t *testing.T) {
	t.Parallel()
	for name, build := range map[string]func(r *failureRig) (ofHandler, ofRouter chain){
		"failure handling": func(r *failureRig) (chain, chain) { return chain{r.staleRejection()}, chain{r.failureHandling()} },
		"deduplication":    func(r *failureRig) (chain, chain) { return chain{r.staleRejection()}, chain{r.deduplication()} },
		"partitioning":     func(r *failureRig) (chain, chain) { return chain{r.deduplication(), passOn}, chain{r.partitioning()} },
	} {
		virtualFailures(t, name, func(r *failureRig) {
			ofHandler, ofRouter := build(r)
			r.router.AddConsumerHandler("stock", "orders", r.source, effect).AddMiddleware(ofHandler...)
			r.router.AddMiddleware(ofRouter...)
			r.run(r.router)
			err := r.deliver(orderEvent{id: "1", order: "a", version: "1"}.message())
			wantErrorText(r, err, "call the router's AddMiddleware before a handler's")
		})
	}
}
