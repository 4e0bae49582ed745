package middleware_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/aheadtest"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// Event b1 waits behind the undecoded a1, and b2 has another partition key.
func TestEntityStaysInOrderBehindABlockedPartitionKey(t *testing.T) {
	t.Parallel()
	for name, mode := range map[string][]middleware.PluginOption{"alone": nil, "in groups": {middleware.Groups(50)}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			onOne(t, func(r *rig) {
				var decodes atomic.Bool
				broker, blocked := aheadtest.NewSingleShard(), strings.Repeat("long", 100)
				r.router.AddMiddleware(before(failsUntil(&decodes, "a1", decodeEntity)))
				r.router.AddPlugin(deduplicate(r.store, byID,
					append(mode, middleware.KeepOrder(byOrder), manualOnly)...))
				r.router.AddConsumerHandler("stock", "orders", broker, r.logged())
				r.run(r.router)
				broker.Send(keyed("a1", blocked))
				broker.AwaitAcks(r)
				broker.Send(keyed("b1", blocked), keyed("b2", "q"), keyed("c1", "q"), keyed("b3", ""))
				broker.AwaitAcks(r)
				r.wantOrder("c1")

				decodes.Store(true)
				r.retryAll()
				r.await(0, "SELECT COUNT(*) FROM held_messages")
				broker.Send(keyed("b4", "q"))
				broker.AwaitAcks(r)
				r.wantOrder("c1 a1 b1 b2 b3 b4")
			})
		})
	}
}

// Entities use any partition key. Undecodable messages block those keys, failing ones block entities, and both are
// repaired in random order while events keep arriving.
func TestEntitiesStayInOrderWhateverIsBlocked(t *testing.T) {
	t.Parallel()
	for seed := range 6 {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			r := newRig(t, testdb.Create(t, testdb.Servers[seed%len(testdb.Servers)]))
			random := rand.New(rand.NewPCG(uint64(seed), 0))
			var undecodable, failing sync.Map
			failIfIn := func(broken *sync.Map, next message.NoPublishHandlerFunc) message.NoPublishHandlerFunc {
				return func(msg *message.Message) error {
					if _, found := broken.Load(msg.Metadata.Get("event_id")); found {
						return middleware.RetryAfter(errNotYet, time.Millisecond)
					}
					return next(msg)
				}
			}
			broker := aheadtest.NewSingleShard()
			r.router.AddMiddleware(before(failIfIn(&undecodable, decodeEntity)))
			r.group(broker, 0, failIfIn(&failing, r.logged()), middleware.KeepOrder(byOrder))

			var broken []string
			repairOne := func() {
				broker.AwaitAcks(t)
				i := random.IntN(len(broken))
				undecodable.Delete(broken[i])
				failing.Delete(broken[i])
				broken = slices.Delete(broken, i, i+1)
			}
			const events = 40
			for i := range events {
				id := fmt.Sprintf("%c%02d", 'a'+random.IntN(4), i)
				switch random.IntN(8) {
				case 0:
					id = fmt.Sprintf("z%02d", i) // Its entity is unknown, so it has no order across partition keys.
					undecodable.Store(id, true)
					broken = append(broken, id)
				case 1:
					failing.Store(id, true)
					broken = append(broken, id)
				}
				broker.Send(keyed(id, fmt.Sprint("key ", random.IntN(3))))
				if len(broken) > 3 {
					repairOne()
				}
			}
			for len(broken) > 0 {
				repairOne()
			}
			r.await(events, "SELECT COUNT(*) FROM log_of_effects")
			r.want(0, "SELECT COUNT(*) FROM log_of_effects a, log_of_effects b"+
				" WHERE SUBSTR(a.id, 1, 1) = SUBSTR(b.id, 1, 1) AND a.id < 'z' AND a.id < b.id AND a.n > b.n")
		})
	}
}
