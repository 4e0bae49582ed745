package retention_test

import (
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/virtualdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const week = 7 * 24 * time.Hour

func TestHistoryIsAdmittedOnlyWhileNoKeyCanHaveBeenDeleted(t *testing.T) {
	t.Parallel()
	now := time.Now()
	store := open(t, testdb.Open(t, testdb.SQLite), deduplicator.Retention(week),
		deduplicator.ReadHistory("new", now.Add(-week+time.Hour)), deduplicator.ReadHistory("past", now.Add(-week)))
	for i, c := range []struct {
		handler   string
		published time.Time
		admitted  bool
	}{
		{"new", now.AddDate(-1, 0, 0), true},
		{"new", time.Time{}, true},
		{"new", now.Add(week), false}, // Its duplicate would look young when its key is deleted.
		{"past", now.AddDate(-1, 0, 0), false},
		{"past", time.Time{}, false},
		{"past", now, true},
		{"without keys", now.AddDate(-1, 0, 0), false},
	} {
		_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: c.handler, Key: fmt.Sprint(i), Published: c.published}, nothing)
		if c.admitted && err != nil || !c.admitted && !errors.Is(err, deduplicator.ErrTooOld) {
			t.Errorf("%+v: error %v", c, err)
		}
	}
}

func TestFirstStartThatIsEvidentlyWrongIsRefused(t *testing.T) {
	t.Parallel()
	on(t, func(t *testing.T, db *sql.DB) {
		now, dialect := time.Now(), core.StoreOf(open(t, db)).Database().Dialect
		exec(t, db, "INSERT INTO processed_messages (consumer_name, message_key, processed_at) VALUES ('list', '1', "+dialect.FromNow(-48*time.Hour)+")")
		for problem, option := range map[string]deduplicator.Option{
			"has recorded a key": deduplicator.ReadHistory("list", now),
			"in the future":      deduplicator.ReadHistory("other", now.Add(time.Hour)),
			"time of its first":  deduplicator.ReadHistory("other", time.Time{}),
		} {
			_, err := deduplicator.Open(t.Context(), db, deduplicator.Retention(week), option)
			if !errors.Is(err, deduplicator.ErrInvalidOption) || !strings.Contains(err.Error(), problem) {
				t.Errorf("want an error with %q, got %v", problem, err)
			}
		}
		open(t, db, deduplicator.Retention(week), deduplicator.ReadHistory("list", now.Add(-49*time.Hour)))
	})
}

func TestFirstStartThatIsTooOldForANewHandlerIsWarnedOf(t *testing.T) {
	t.Parallel()
	db, now := testdb.Open(t, testdb.SQLite), time.Now()
	_, err := core.StoreOf(open(t, db)).Process(t.Context(), core.Claim{Handler: "has run", Key: "1"}, nothing)
	noError(t, err)
	store := open(t, db, deduplicator.Retention(week), deduplicator.ReadHistory("in time", now),
		deduplicator.ReadHistory("has run", now.Add(-2*week)), deduplicator.ReadHistory("late", now.Add(-2*week)))
	warnings := slices.DeleteFunc(store.Warnings(), func(w string) bool { return !strings.HasPrefix(w, "ReadHistory") })
	if len(warnings) != 1 || !strings.Contains(warnings[0], `"late"`) {
		t.Errorf("the warnings are %q", warnings)
	}
}

func TestHistoryOfAHandlerThatNobodyRunsIsWarnedOf(t *testing.T) {
	virtualdb.Run(t, func(t *testing.T, db *sql.DB) {
		now, logger := time.Now(), logs.NewRecorder()
		t.Cleanup(must(core.StoreOf(open(t, db)).Join(t.Context(), "elsewhere", "orders"))(t).Leave)
		options := []deduplicator.Option{deduplicator.Retention(week)}
		for _, handler := range []string{"list v1", "without the plugin", "elsewhere"} {
			options = append(options, deduplicator.ReadHistory(handler, now))
		}
		store, router := open(t, db, options...), must(message.NewRouter(message.RouterConfig{}, logger))(t)
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(), middleware.Handlers("list v2")))
		for _, handler := range []string{"list v2", "without the plugin"} {
			subscriber := gochannel.NewGoChannel(gochannel.Config{}, nil)
			router.AddConsumerHandler(handler, "orders", subscriber, func(*message.Message) error { return nil })
		}
		routers.Run(t, router)
		time.Sleep(10 * time.Second)
		logged := logger.Errors()
		if len(logged) != 1 || !strings.Contains(logged[0].Err.Error(), `ReadHistory: no instance runs a handler "list v1"`) {
			t.Errorf("the log has %v", logged)
		}
		_, err := core.StoreOf(store).Process(t.Context(), core.Claim{Handler: "list v2", Key: "1", Published: now.Add(-2 * week)}, nothing)
		if !errors.Is(err, deduplicator.ErrTooOld) || !strings.Contains(err.Error(), "ReadHistory") {
			t.Errorf("an old message has the error %v", err)
		}
	})
}
