package telemetry_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

var orderID = ordering.FromMetadata("order_id")

func TestFullShardFiresItsAlertUntilItsMessagesSucceed(t *testing.T) {
	run(t, concurrency(4, instantCall), func(s *service) {
		full, queued := panelQueries(s.T, "Full shards")[0], panelQueries(s.T, "Messages queued for a retry")[0]
		s.isAPIDown.Store(true)
		s.shard.Add(0, events(waiting, 2, 2)...)
		s.Record(4 * time.Minute)
		s.RequireFired("DependencyIsUnavailable")

		s.shard.Add(0, events(waiting, 120, 120)...)
		s.Record(4 * time.Minute)
		s.RequireFiring("DependencyIsUnavailable", "ShardIsFull")
		s.RequireAnswers(full+" == 1", queued+" >= 90 <= 100")

		s.isAPIDown.Store(false)
		s.Record(3 * time.Minute)
		s.RequireFiring()
		s.RequireAnswers(full+" == 0", queued+" == 0")
	})
}

// Both services run two events at once, so they have the same rate and delay.
func TestBusyPlacesTellLowConcurrencyFromBusyEntities(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ limit, entities int }{
		"low concurrency": {2, 50},
		"busy entities":   {16, 2},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, concurrency(c.limit, slowCall), func(s *service) {
				s.shard.Add(0, events(healthy, 600, c.entities)...)
				s.Record(14 * time.Minute)
				s.RequireFired("EffectsAreLate")
				places := panelQueries(s.T, "Busy places")
				s.RequireAnswers(places[0]+" == 2", fmt.Sprint(places[1], " == ", c.limit))
			})
		})
	}
}

func TestOnlyALastingHighShareOfDuplicatesFiresAnAlert(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		duplicates int // of 20 events a minute
		alerts     []string
	}{
		"few":  {1, nil},
		"half": {10, []string{"ManyDuplicates"}},
		"all":  {20, []string{"ManyDuplicates"}},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, concurrency(16, instantCall), func(s *service) {
				old := events(healthy, 20, 20)
				s.shard.Add(0, slices.Repeat(old, 2)...)
				s.Record(time.Minute)
				s.shard.Add(0, slices.Repeat(old, 10)...) // a burst, as after a deploy
				for range 20 {
					s.Record(30 * time.Second)
					s.shard.Add(0, append(events(healthy, 20-c.duplicates, 20), old[:c.duplicates]...)...)
					s.Record(30 * time.Second)
				}
				s.RequireFired(c.alerts...)
				s.RequireAnswers(fmt.Sprintf("round(20 * %s) == %d", panelQueries(s.T, "Share of duplicates")[0], c.duplicates))
			})
		})
	}
}

const instantCall time.Duration = 0

// slowCall never ends at the instant of a scrape, when its place could be between two attempts.
const slowCall = 4*time.Second + time.Microsecond

// concurrency is the README's set-up on one shard. Each attempt first takes delay, outside its transaction because
// SQLite runs only one at a time.
func concurrency(n int, delay time.Duration) func(*service) {
	return func(s *service) {
		s.shard = aheadtest.New(1)
		s.router.AddMiddleware(
			must(middleware.NewFailureHandling(s.store, &s.poisonQueue, nil, poisonTopic, s.report, quiet))(s),
			must(middleware.NewPartitioning(orderID, middleware.Concurrency(n), quiet))(s),
			func(next message.HandlerFunc) message.HandlerFunc {
				return func(msg *message.Message) ([]*message.Message, error) {
					time.Sleep(delay)
					return next(msg)
				}
			},
			must(middleware.NewDeduplication(s.store, deduplicator.FromUUID(), s.report, quiet))(s))
	}
}

// oneEvent returns a single event of a new entity.
func oneEvent(payload string) []*message.Message { return events(payload, 1, 1) }

// events returns count events, in which some new entities take turns. Each entity's versions rise.
func events(payload string, count, entities int) []*message.Message {
	all, prefix := make([]*message.Message, count), watermill.NewShortUUID()
	for i := range all {
		all[i] = message.NewMessage(watermill.NewUUID(), []byte(payload))
		all[i].Metadata = message.Metadata{
			"order_id":           fmt.Sprint(prefix, "-", i%entities),
			"version":            fmt.Sprint(i + 1),
			envelope.PublishedAt: time.Now().Format(time.RFC3339Nano),
		}
	}
	return all
}
