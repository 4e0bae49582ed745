package broker

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// storedAs returns a queue whose dead letters have one key, and are stored in the order of these ranks.
func storedAs(ranks []int, payload []byte) *memoryPoison {
	m := storeWithLetters()
	for _, rank := range ranks {
		msg := newDeadLetter(uuidsOf(rank), "a")
		msg.Payload = payload
		m.stored[0] = append(m.stored[0], msg)
	}
	return m
}

// uuidsOf returns the joined UUIDs that storedAs gives to these ranks.
func uuidsOf(ranks ...int) string {
	var uuids strings.Builder
	for _, rank := range ranks {
		fmt.Fprintf(&uuids, "%05d ", rank)
	}
	return uuids.String()
}

// span returns the numbers from first to last.
func span(first, last int) (numbers []int) {
	for n := first; n <= last; n++ {
		numbers = append(numbers, n)
	}
	return numbers
}

// afterArrivals returns the ranks of a RabbitMQ queue that had count dead letters, and has got as many more during each
// of several scans. Each scan's arrivals lie between the copies of all older dead letters.
func afterArrivals(count, scans int) (ranks []int) {
	for i := range count {
		for scan := range scans + 1 {
			ranks = append(ranks, scan*count+i)
		}
	}
	return ranks
}

// afterKill has the ranks of a RabbitMQ queue whose scan was killed after it had copied 21 to 40, and before it had
// acked them.
var afterKill = slices.Concat(span(21, 60), span(1, 40))

func TestListingReadsTheQueueTwiceHoweverItIsStored(t *testing.T) {
	for name, ranks := range map[string][]int{
		"in order":       span(1, 60),
		"after arrivals": afterArrivals(10, 8),
		"after a kill":   afterKill,
		"after two":      slices.Concat(span(31, 50), afterKill),
	} {
		m := storedAs(ranks, nil)
		assert.Equal(t, uuidsOf(slices.Sorted(slices.Values(ranks))...), listed(t, m.queue(), nil), name)
		assert.Equal(t, 2, m.scans, name)
	}
}

// A scan can keep 15 of these dead letters. If it kept the first that it meets, each scan's arrivals would need a scan.
func TestListingOfLargeDeadLettersKeepsThoseThatAreDueFirst(t *testing.T) {
	m := storedAs(afterArrivals(5, 15), make([]byte, earlyBytes/16))
	assert.Equal(t, uuidsOf(span(0, 79)...), listed(t, m.queue(), nil))
	assert.Equal(t, 1+4, m.scans)
}

func TestSmallDeadLettersCountTowardsAListingsMemory(t *testing.T) {
	const count = earlyBytes / 1000
	m := storedAs(append(span(1, count), 0), nil)
	var yielded int
	for _, err := range m.queue().List(t.Context(), nil) {
		require.NoError(t, err)
		yielded++
	}
	assert.Equal(t, count+1, yielded)
	assert.Equal(t, 3, m.scans, "those that did not fit need another scan")
}

func TestRequeueAfterAKilledRunNeedsFewScans(t *testing.T) {
	m := storedAs(afterKill, nil)
	count, err := m.queue().Requeue(t.Context(), nil, RepairOptions{})
	require.NoError(t, err)
	assert.Equal(t, len(afterKill), count)
	m.want(t, repairOutcome{published: uuidsOf(span(1, 60)...)})
	assert.Equal(t, 3, m.scans)
}

func TestInterruptedRequeueLeavesNoOldCopyWithoutTheNewerEvents(t *testing.T) {
	for stopAfter := range len(afterKill) {
		m := storedAs(afterKill, nil)
		ctx, interrupt := context.WithCancel(t.Context())
		reports := 0
		_, _ = m.queue().Requeue(ctx, nil, RepairOptions{Report: func(DeadLetter, error) {
			if reports++; reports > stopAfter {
				interrupt()
			}
		}})
		interrupt()
		require.Equal(t, stopAfter+1, reports)
		_, err := m.queue().Requeue(t.Context(), nil, RepairOptions{})
		require.NoError(t, err)
		require.Equal(t, uuidsOf(60), m.published[len(m.published)-1].UUID, "interrupted after %d", reports)
	}
}

// A copy that stayed would be published by the next requeue, after the operator has repaired the newer event.
func TestDeadLetterThatStaysHoldsBackNoCopyOfAnOlderOne(t *testing.T) {
	m := storedAs([]int{1, 2, 3, 1, 2, 3}, nil)
	m.refused = uuidsOf(2)
	_, err := m.queue().Requeue(t.Context(), nil, RepairOptions{})
	require.ErrorIs(t, err, ErrDeadLettersStay)
	m.want(t, repairOutcome{published: uuidsOf(1), staying: uuidsOf(2, 3, 2, 3)})
}

// Copies differ if the broker stamps each publish with its time, or the marshaler makes up a UUID.
func TestCopiesThatDifferAreRequeuedInOrder(t *testing.T) {
	m := storedAs([]int{1, 2, 3, 1, 2, 3}, nil)
	for i, msg := range m.stored[0] {
		msg.Metadata["timestamp_in_ms"] = fmt.Sprint(i)
	}
	_, err := m.queue().Requeue(t.Context(), nil, RepairOptions{})
	require.NoError(t, err)
	m.want(t, repairOutcome{published: uuidsOf(1, 1, 2, 2, 3, 3)})
}

func TestOnlyAnIdenticalCopyOfARequeuedDeadLetterIsNotPublished(t *testing.T) {
	for name, c := range map[string]struct {
		second  *message.Message
		refused string
		want    repairOutcome
	}{
		"identical":       {second: newDeadLetter("1", "a"), want: repairOutcome{published: "1"}},
		"other payload":   {second: newDeadLetter("1", "a", "payload", "refunded"), want: repairOutcome{published: "11"}},
		"other metadata":  {second: newDeadLetter("1", "a", "version", "2"), want: repairOutcome{published: "11"}},
		"the first stays": {second: newDeadLetter("1", "a"), refused: "1", want: repairOutcome{staying: "11"}},
	} {
		t.Run(name, func(t *testing.T) {
			m := storeWithLetters(newDeadLetter("1", "a"), c.second)
			m.refused = c.refused
			_, err := m.queue().Requeue(t.Context(), nil, RepairOptions{})
			require.Equal(t, c.refused != "", err != nil, err)
			m.want(t, c.want)
		})
	}
}

func TestNoCopyIsListedOrRequeuedAfterANewerEvent(t *testing.T) {
	const count, keys = 30, 3
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		m := storeWithLetters()
		for i := range count {
			for range 1 + random.IntN(3) {
				m.stored[0] = append(m.stored[0], newDeadLetter(uuidsOf(i), fmt.Sprint(i%keys)))
			}
		}
		stored := m.stored[0]
		inOrder := byKey(stored)
		random.Shuffle(len(stored), func(i, j int) { stored[i], stored[j] = stored[j], stored[i] })

		var yielded []*message.Message
		for letter, err := range m.queue().List(t.Context(), nil) {
			require.NoError(t, err, "seed %d", seed)
			yielded = append(yielded, letter.Message)
		}
		require.Equal(t, inOrder, byKey(yielded), "seed %d", seed)

		_, err := m.queue().Requeue(t.Context(), nil, RepairOptions{})
		require.NoError(t, err, "seed %d", seed)
		for key, want := range inOrder {
			require.Equal(t, slices.Compact(want), byKey(m.published)[key], "seed %d", seed)
		}
	}
}

// byKey returns the UUIDs of each partition key.
func byKey(messages []*message.Message) map[string][]string {
	uuids := map[string][]string{}
	for _, msg := range messages {
		key := msg.Metadata[ordering.PartitionKeyMetadata]
		uuids[key] = append(uuids[key], msg.UUID)
	}
	return uuids
}

// numberedPoison gives each dead letter an ID of its own, as the brokers' stores do.
type numberedPoison struct{ *memoryPoison }

func (n numberedPoison) scan(ctx context.Context, shard int, mode scanMode, visit func(poisonPage) error) error {
	return n.memoryPoison.scan(ctx, shard, mode, func(page poisonPage) error {
		for i := range page.letters {
			page.letters[i].ID, page.letters[i].rank = uuidsOf(i), uuidsOf(i)
		}
		return visit(page)
	})
}

// Two events "one more sold" without an id are equal in every byte.
func TestEqualDeadLettersWithDifferentIDsAreAllRequeued(t *testing.T) {
	m := storeWithLetters(newDeadLetter("1", "a"), newDeadLetter("1", "a"), newDeadLetter("1", "a"))
	queue := m.queue()
	queue.open = func(context.Context) (poisonStore, error) { return numberedPoison{m}, nil }
	_, err := queue.Requeue(t.Context(), nil, RepairOptions{})
	require.NoError(t, err)
	m.want(t, repairOutcome{published: "111"})
}
