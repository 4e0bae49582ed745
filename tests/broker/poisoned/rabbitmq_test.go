package poisoned_test

import (
	"bytes"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// user returns the URL of a new user with these permissions.
func (r *rig) user(configure, write, read string) string {
	name := watermill.NewShortUUID()
	r.manage(http.MethodPut, "users/"+name, fmt.Sprintf(`{"password":%q,"tags":""}`, password))
	r.Cleanup(func() { r.manage(http.MethodDelete, "users/"+name, noBody) })
	r.manage(http.MethodPut, "permissions/"+r.vhost+"/"+name, fmt.Sprintf(`{"configure":%q,"write":%q,"read":%q}`, configure, write, read))
	address := testdb.Must(url.Parse(r.url))(r)
	address.User = url.UserPassword(name, password)
	return address.String()
}

const lowestPriority = "0"

// policy sets a RabbitMQ policy for the queues whose names match pattern.
func (r *rig) policy(name, pattern, priority, definition string) {
	r.manage(http.MethodPut, "policies/"+r.vhost+"/"+name,
		fmt.Sprintf(`{"pattern":%q,"apply-to":"queues","priority":%s,"definition":%s}`, pattern, priority, definition))
}

func TestListingWithoutPermissionUsesUpNoDelivery(t *testing.T) {
	on(t, []setUp{quorumOn4}, func(r *rig) {
		r.createAndPoison1234()
		limited := *r
		limited.url = r.user(`^orders`, `^orders`, `^orders`)
		for range r.manyRuns() {
			_, err := collect(r.Context(), limited.poisonQueue())
			require.ErrorContains(r, err, "write permission on amq.default")
		}
		require.Equal(r, "1234", r.joinedUUIDs(r.poisonTopic))
	})
}

func TestListingAFullQueueLosesNothing(t *testing.T) {
	for _, c := range []struct {
		overflow      string
		length, limit int
	}{{"drop-head", 40, 40}, {"reject-publish", 40, 40}, {"reject-publish", 4, 1}, {"reject-publish", 100, 5}} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			on(t, []setUp{quorumOn4}, func(r *rig) {
				r.createTopics(r.topic, r.poisonTopic)
				r.poisonEachCharacter(strings.Repeat("1234", c.length/4))
				r.policy("full", ".", lowestPriority,
					fmt.Sprintf(`{"max-length":%d,"overflow":%q,"delivery-limit":2}`, c.limit, c.overflow))
				// The operator follows the notice of a run that waits.
				lift := sync.OnceFunc(func() { r.policy("full", ".", lowestPriority, `{"max-length":1000,"delivery-limit":2}`) })
				queue := r.queue(r.poisonTopic, broker.PoisonOptions{Notice: func(string) { lift() }})
				for range 5 {
					if _, err := collect(r.Context(), queue); err != nil {
						require.ErrorContains(r, err, "length limit")
						require.Less(r, c.limit, c.length)
					}
				}
				lift()
				r.await("the policy", func() bool { _, err := collect(r.Context(), queue); return err == nil })
				require.Equal(r, strings.Repeat("1234", c.length/4), r.joinedUUIDs(r.poisonTopic))
			})
		})
	}
}

func TestPoisonQueueThatTheServiceHasFilledIsRequeued(t *testing.T) {
	on(t, []setUp{shardsOn3, shardsOn4}, func(r *rig) {
		r.policy("full", "poison", lowestPriority, `{"max-length":100,"overflow":"reject-publish"}`)
		r.createTopics(r.topic, r.poisonTopic)
		count := 0
		for ; r.publisher.Publish(r.poisonTopic, r.failed(event(fmt.Sprintf("%03d", count), "order-7"))) == nil; count++ {
			require.Less(r, count, 200, "the policy has no effect")
		}
		require.Equal(r, count, r.requeueAll())
		require.Zero(r, r.requireFirstCopiesInOrder(count))
	})
}

func TestQueueThatIsBeingReadIsRefused(t *testing.T) {
	on(t, []setUp{quorumOn4}, func(r *rig) {
		r.createAndPoison1234()
		for _, err := range r.poisonQueue().List(r.Context(), withUUID("1")) {
			require.NoError(r, err)
			require.Regexp(r, "another listing or repair is running.*until that node returns", r.poisonedFails("list"))
		}
		testdb.Must(r.channel().Consume(r.reader(r.poisonTopic).Queue, "", false, false, false, false, nil))(r)
		require.Contains(r, r.poisonedFails("list"), "it has a consumer")
	})
}

func TestDeadLetterIsLookedForAmongTheFirst32Messages(t *testing.T) {
	on(t, []setUp{shardsOn3, shardsOn4, quorumOn4}, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		const strays = "abcdefghijklmnopqrstuvwxyzABCDE"
		for id := range strings.SplitSeq(strays, "") {
			require.NoError(r, r.publisher.Publish(r.poisonTopic, event(id, "order-7")))
		}
		_, err := collect(r.Context(), r.poisonQueue())
		require.ErrorContains(r, err, "--unmarked")
		r.poisonEachCharacter("1")
		require.Equal(r, strays+"1", r.joinedUUIDs(r.poisonTopic))
	})
}

func TestDeadLetterOfAGroupThatIsGoneStays(t *testing.T) {
	on(t, []setUp{shardsOn4}, func(r *rig) {
		r.createTopics(r.poisonTopic)
		r.poisonEachCharacter("12")
		successor := r.service("stock.v2", r.url)
		successor.createTopics(r.topic)
		require.Contains(r, r.poisonedFails("requeue", "--all", "--yes", "--all-groups", successor.toReader()), "no such queue")
		r.runPoisonedCommand("requeue", "--all", "--yes", "--unset", envelope.PoisonedSubscriber, successor.toReader())
		require.Equal(r, "12", successor.joinedUUIDs(r.topic))
	})
}

func TestDeletedShardAndStrayMessagesHideNothing(t *testing.T) {
	on(t, []setUp{shardsOn4}, func(r *rig) {
		ch := r.channel()
		require.NoError(r, ch.Confirm(false))
		for _, shard := range []string{"001", "007", "009", "015"} {
			name := r.poisonTopic + ".stock." + shard
			testdb.Must(ch.QueueDeclare(name, true, false, false, false, nil))(r)
			publishing := amqp.Publishing{MessageId: shard}
			if shard == "009" { // One dead letter shows that the name is right, whatever lies in the other shards.
				publishing.Headers = amqp.Table{envelope.PoisonedTopic: r.topic}
			}
			testdb.Must(ch.PublishWithDeferredConfirm("", name, false, false, publishing))(r).Wait()
		}
		require.Equal(r, "001007009015", r.joinedUUIDs(r.poisonTopic))
	})
}

func TestForeignMessageReturnsWithItsProperties(t *testing.T) {
	on(t, []setUp{shardsOn4, {services.AMQP4, watermillClients}}, func(r *rig) {
		s := r.startRecorder()
		require.NoError(r, r.channel().Publish(r.topic, "order.paid", false, false, amqp.Publishing{
			Type: "OrderPaid", ContentType: "text/plain", Headers: amqp.Table{ordering.PartitionKeyMetadata: "7"},
		}))
		s.repairAfterDeadLetters(1)
		r.runPoisonedCommand("requeue", "--all", "--yes")
		fields := s.next().Metadata
		require.Equal(r, "OrderPaid", fields[amqpshard.TypeMetadata])
		require.Equal(r, "text/plain", fields[amqpshard.ContentTypeMetadata])
		require.Equal(r, "order.paid", fields[amqpshard.RoutingKeyMetadata])
		require.NotContains(r, fields, "amqpshard_poison_id")
	})
}

func TestAutoDeletedQueueIsNotRead(t *testing.T) {
	on(t, []setUp{shardsOn3, shardsOn4}, func(r *rig) {
		ch := r.channel()
		testdb.Must(ch.QueueDeclare("fragile", r.server == services.AMQP4, true, false, false, nil))(r)
		require.Contains(r, r.poisonedFails("list", "--queue", "fragile"), "auto-deleted")
		testdb.Must(ch.QueueDeclarePassive("fragile", false, false, false, false, nil))(r)
	})
}

func TestListingOverASlowUplinkAddsNoDeadLetters(t *testing.T) {
	skipUnlessLong(t)
	on(t, []setUp{quorumOn4}, func(r *rig) {
		r.createTopics(r.poisonTopic)
		r.store(incident{count: 32, perOrder: 1, bytes: 256 << 10})
		impatient := broker.Config{PublishTimeout: 5 * time.Second} // All copies together take 8 seconds.
		queue := testdb.Must(broker.NewPoisonQueue(r.newLink(0, 1<<20).url, impatient, r.poisonTopic,
			broker.PoisonOptions{Queue: r.reader(r.poisonTopic).Queue}))(r)
		_, err := collect(r.Context(), queue)
		require.Equal(r, 32, len(r.list(r.poisonTopic)))
		require.NoError(r, err)
	})
}

func TestPagerOpenBeyondTheConsumerTimeoutAddsNoDeadLetters(t *testing.T) {
	skipUnlessLong(t)
	for _, action := range []string{"list", "discard"} {
		t.Run(action, func(t *testing.T) {
			on(t, []setUp{quorumOn4}, func(r *rig) {
				r.policy("timeout", ".", lowestPriority, `{"consumer-timeout":10000}`)
				r.createAndPoison1234()
				// The broker checks once a minute, and there is no event for a timeout that does not happen.
				pause := sync.OnceFunc(func() { time.Sleep(80 * time.Second) })
				if action == "discard" { // It may fail, because it holds the other deliveries.
					_, _ = r.poisonQueue().Discard(r.Context(), withUUID("1"),
						broker.RepairOptions{Report: func(broker.DeadLetter, error) { pause() }})
					require.Equal(r, "234", r.joinedUUIDs(r.poisonTopic))
					return
				}
				for _, err := range r.poisonQueue().List(r.Context(), nil) {
					require.NoError(r, err)
					pause()
				}
				require.Equal(r, "1234", r.joinedUUIDs(r.poisonTopic))
			})
		})
	}
}

func TestLargeDeadLettersAreTakenAFewAtATime(t *testing.T) {
	on(t, []setUp{{services.AMQP4, config}}, func(r *rig) {
		const count, size = 20, 1 << 20
		r.createTopics(r.poisonTopic)
		r.store(incident{count: count, perOrder: 1, bytes: size})
		between, reading := proxy.New(r, r.host()), *r
		reading.url = strings.Replace(r.url, r.host(), between.Address, 1)
		var received, most int64
		note := broker.PoisonOptions{Progress: func(int, int) {
			total := between.Bytes.Load()
			received, most = total, max(most, total-received)
		}}
		require.Equal(r, count, testdb.Must(reading.queue(r.poisonTopic, note).Discard(r.Context(), nil, broker.RepairOptions{}))(r))
		require.Positive(r, most, "no bytes were measured")
		require.LessOrEqual(r, most/size, int64(8))
	})
}

func TestListingsReadTheQueueTwiceWhileOneEntityKeepsFailing(t *testing.T) {
	on(t, []setUp{shardsOn3, quorumOn4}, func(r *rig) {
		const oneOrder, readsPerArrival = 1 << 20, 40
		stored := 120
		r.createTopics(r.poisonTopic)
		r.store(incident{count: stored, perOrder: oneOrder})
		for range 4 {
			before, reads := stored, 0
			failsMeanwhile := func(broker.DeadLetter) bool {
				if reads++; reads%readsPerArrival == 0 {
					r.store(incident{first: stored, count: 1, perOrder: oneOrder})
					stored++
				}
				return true
			}
			var uuids []string
			for letter, err := range r.poisonQueue().List(r.Context(), failsMeanwhile) {
				require.NoError(r, err)
				uuids = append(uuids, letter.Message.UUID)
			}
			require.Len(r, uuids, before)
			require.IsIncreasing(r, uuids)
			require.LessOrEqual(r, reads, 2*stored)
		}
	})
}

func TestCopiesThatALostConnectionHasLeftAreRequeuedOnceAndInOrder(t *testing.T) {
	on(t, []setUp{shardsOn3, quorumOn4}, func(r *rig) {
		const count = 60
		r.createTopics(r.topic, r.poisonTopic)
		r.store(incident{count: count, perOrder: count})
		r.list(r.poisonTopic) // It gives the dead letters their IDs.
		r.cutListingAtAnAck(count / 3)

		reads := 0
		requeued := r.requeue(func(broker.DeadLetter) bool { reads++; return true })
		require.Greater(r, requeued, count+1, "the lost connection has left no batch of copies")
		require.LessOrEqual(r, reads, 3*requeued)
		require.Zero(r, r.requireFirstCopiesInOrder(count))
		require.Empty(r, r.joinedUUIDs(r.poisonTopic))
	})
}

// cutListingAtAnAck lets a listing copy so many dead letters, and cuts its connection before its next ack.
func (r *rig) cutListingAtAnAck(copies int) {
	// These are the class and method of basic.publish, and of basic.ack after its frame's size.
	publish, ack := []byte{0, 60, 0, 40}, []byte{0, 0, 0, 13, 0, 60, 0, 80}
	between, listing := proxy.New(r, r.host()), *r
	listing.url = strings.Replace(r.url, r.host(), between.Address, 1)
	var published atomic.Int64
	between.FilterRequests(func(data []byte) bool {
		return published.Add(int64(bytes.Count(data, publish))) <= int64(copies) || !bytes.Contains(data, ack)
	})
	_, err := collect(r.Context(), listing.poisonQueue())
	require.Error(r, err)
}
