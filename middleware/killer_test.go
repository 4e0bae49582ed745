package middleware_test

import (
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// databaseOfChild is set in the processes that the test starts.
const databaseOfChild = "MIDDLEWARE_TEST_DATABASE"

// A message that kills its process each time is held in the end. Others that were in work
// when it did are not.
func TestKillerIsHeld(t *testing.T) {
	if path := os.Getenv(databaseOfChild); path != "" {
		mayDie(t, path)
		return
	}
	t.Parallel()
	database := testdb.Create(t, testdb.SQLite)
	r := newRig(t, database)
	for start := 1; r.held() == ""; start++ {
		child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestKillerIsHeld$")
		child.Env = append(os.Environ(), databaseOfChild+"="+database.DSN)
		output, err := child.CombinedOutput()
		t.Logf("process %d: %v", start, err)
		if start > 10 {
			t.Fatalf("nothing is held after %d processes; the last one said\n%s", start, output)
		}
	}
	if got := r.held(); got != "crashing" {
		t.Errorf("held for %q", got)
	}
	r.want(3, "SELECT COUNT(*) FROM effects")
	r.want(0, "SELECT COUNT(*) FROM suspect_messages")
}

// mayDie gets the same four messages at each start, as from a broker.
func mayDie(t *testing.T, dsn string) {
	db := must(sql.Open("sqlite", dsn))(t)
	store := must(deduplicator.Open(t.Context(), db))(t)
	router := newRouter(t)
	router.AddPlugin(deduplicate(store, byID))
	broker := gochannel.NewGoChannel(gochannel.Config{}, watermill.NopLogger{})
	router.AddConsumerHandler("stock", "orders", broker, func(msg *message.Message) error {
		if msg.Metadata.Get("event_id") == "killer" {
			os.Exit(1)
		}
		return effect(msg)
	})
	r := &rig{T: t, db: db}
	r.run(router)
	for _, id := range []string{"1", "2", "killer", "3"} {
		noError(t, broker.Publish("orders", event(id)))
	}
	r.await(1, "SELECT COUNT(*) FROM held_messages")
	r.await(3, "SELECT COUNT(*) FROM effects")
	// A crash right after another message's commit leaves that message's mark, until its duplicate has run.
	r.await(0, "SELECT COUNT(*) FROM suspect_messages")
	fmt.Println("survived")
}

func TestMessageThatKillsTheProcessInAMiddlewareIsHeld(t *testing.T) {
	t.Parallel()
	for name, options := range map[string][]middleware.PluginOption{
		"in_its_turn":         nil,
		"while_it_identifies": {keepOrder, middleware.Concurrency(4)},
	} {
		t.Run(name, func(t *testing.T) {
			if dsn := os.Getenv(databaseOfChild); dsn != "" {
				mayDieInAMiddleware(t, dsn, options)
				return
			}
			t.Parallel()
			database := testdb.Create(t, testdb.SQLite)
			r := newRig(t, database)
			for start := 1; ; start++ {
				child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
				child.Env = append(os.Environ(), databaseOfChild+"="+database.DSN)
				output, err := child.CombinedOutput()
				if err == nil {
					break
				}
				if start > 10 {
					t.Fatalf("process %d has died too, and said\n%s", start, output)
				}
			}
			r.want(1, "SELECT COUNT(*) FROM held_messages WHERE reason = 'crashing' AND message_key = 'killer'")
			r.onlyEffects(3)
		})
	}
}

// mayDieInAMiddleware gets the same four messages at each start.
func mayDieInAMiddleware(t *testing.T, dsn string, options []middleware.PluginOption) {
	db := must(sql.Open("sqlite", dsn))(t)
	r := &rig{T: t, db: db, store: must(deduplicator.Open(t.Context(), db))(t), router: newRouter(t)}
	r.router.AddMiddleware(before(func(msg *message.Message) error {
		if msg.Metadata["event_id"] == "killer" {
			os.Exit(1)
		}
		return nil
	}))
	broker := aheadtest.New(1)
	for _, id := range []string{"1", "2", "killer", "3"} {
		broker.Add(0, keyedEvent{id: id, order: id, partitionKey: id}.message())
	}
	r.workOff(broker, effect, options...)
}

func TestHealthyMessageBesideAKillerIsNotHeld(t *testing.T) {
	if dsn := os.Getenv(databaseOfChild); dsn != "" {
		mayDieSideBySide(t, dsn)
		return
	}
	t.Parallel()
	database := testdb.Create(t, testdb.SQLite)
	r := newRig(t, database)
	sharedCrashes := 0
	for start := 1; ; start++ {
		child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), databaseOfChild+"="+database.DSN)
		output, err := child.CombinedOutput()
		if err == nil {
			break
		}
		if start > 10 {
			t.Fatalf("process %d has died too, and said\n%s", start, output)
		}
		sharedCrashes += strings.Count(string(output), sideBySide)
	}
	// The first crash finds no message marked.
	if sharedCrashes < 3 {
		t.Errorf("only %d crashes have hit both messages, so the healthy one was no suspect", sharedCrashes)
	}
	if r.count("SELECT COUNT(*) FROM held_messages WHERE message_key = 'healthy'") != 0 {
		t.Error("the healthy message is blamed for the crashes")
	}
	r.want(1, "SELECT COUNT(*) FROM held_messages WHERE reason = 'crashing' AND message_key = 'killer'")
	r.want(1, "SELECT COUNT(*) FROM effects")
}

const sideBySide = "both messages are running"

// mayDieSideBySide gets a healthy message and a killer on two shards. Each waits for the other, so that a crash hits
// both unless they are kept apart. They wait in a middleware, because SQLite runs one handler at a time.
func mayDieSideBySide(t *testing.T, dsn string) {
	db := must(sql.Open("sqlite", dsn))(t)
	r := &rig{T: t, db: db, store: must(deduplicator.Open(t.Context(), db))(t), router: newRouter(t)}
	patience := time.Minute
	if r.count("SELECT COALESCE(MAX(attempts), 0) FROM suspect_messages") >= 2 {
		patience = 300 * time.Millisecond // The other message should no longer come.
	}
	meeting := make(chan struct{})
	r.router.AddMiddleware(before(func(msg *message.Message) error {
		if msg.Metadata["event_id"] == "killer" {
			select {
			case <-meeting:
				fmt.Println(sideBySide)
			case <-time.After(patience):
			}
			os.Exit(1)
		}
		select {
		case meeting <- struct{}{}:
			<-t.Context().Done()
		case <-time.After(patience):
		}
		return nil
	}))
	broker := aheadtest.New(2)
	for shard, id := range []string{"healthy", "killer"} {
		broker.Add(shard, keyedEvent{id: id, order: id, partitionKey: id}.message())
	}
	r.workOff(broker, effect)
}
