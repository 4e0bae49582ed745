package broker

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// withKeys returns a queue with a dead letter for each key.
func withKeys(keys []string, fields ...string) *memoryPoison {
	m := storeWithLetters()
	for i, key := range keys {
		m.stored[0] = append(m.stored[0], newDeadLetter(fmt.Sprintf("%03d", i), key, fields...))
	}
	return m
}

func TestWhatSharesABatch(t *testing.T) {
	var different []string
	for i := range 300 {
		different = append(different, fmt.Sprint(i))
	}
	for name, c := range map[string]struct {
		keys, fields, set []string
		want              []int
	}{
		"count":             {keys: different, want: []int{1, 256, 43}},
		"repeated keys":     {keys: strings.Split("abbccdd", ""), want: []int{1, 3, 3}},
		"no key":            {keys: make([]string, 3), want: []int{1, 1, 1}},
		"one record key":    {keys: different[:3], fields: []string{kafkashard.KeyMetadata, "/w=="}, want: []int{1, 1, 1}},
		"one corrected key": {keys: different[:3], set: []string{ordering.PartitionKeyMetadata, "7"}, want: []int{1, 1, 1}},
	} {
		m := withKeys(c.keys, c.fields...)
		_, err := m.queue().Requeue(t.Context(), nil, RepairOptions{Correct: setting(c.set...)})
		require.NoError(t, err, name)
		assert.Equal(t, c.want, m.batches, name)
	}
}

func TestSilentBrokerGetsOnlyThePartOfABatchThatFitsTheByteLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := withKeys(strings.Split("abcde", ""), "payload", strings.Repeat("x", 400<<10))
		m.hanging = "001"
		_, err := m.queue().Requeue(t.Context(), nil, RepairOptions{})
		require.ErrorContains(t, err, `stopped at dead letter "001"`)
		m.want(t, repairOutcome{published: "000002", staying: "001003004"})
	})
}

func TestRefusalsAndInterruptsNeitherLoseNorReorder(t *testing.T) {
	var wasRefused, wasInterrupted bool
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		keys, refusals := make([]string, 60), map[string]int{}
		for i := range keys {
			keys[i], refusals[fmt.Sprintf("%03d", i)] = fmt.Sprint(random.IntN(12)), random.IntN(12)-8
		}
		m := withKeys(keys)
		random.Shuffle(len(keys), func(i, j int) { m.stored[0][i], m.stored[0][j] = m.stored[0][j], m.stored[0][i] })
		for run := 0; len(m.stored[0]) > 0; run++ {
			require.Less(t, run, 1000, "seed %d: the requeues do not empty the queue", seed)
			ctx, interrupt := context.WithCancel(t.Context())
			before, last := len(m.published), len(m.published)+random.IntN(60)
			m.onPublish = func(msg *message.Message) error {
				if len(m.published) == last {
					interrupt()
				}
				refusals[msg.UUID]--
				return refusedIf(refusals[msg.UUID] >= 0)
			}
			count, err := m.queue().Requeue(ctx, nil, RepairOptions{})
			wasRefused = wasRefused || errors.Is(err, errRefused)
			wasInterrupted = wasInterrupted || errors.Is(err, context.Canceled)
			interrupt()
			require.Len(t, m.published, before+count, "seed %d", seed)
			require.Len(t, m.stored[0], len(keys)-len(m.published), "seed %d", seed)
			require.Equal(t, len(m.stored[0]) == 0, err == nil, "seed %d: %v", seed, err)
		}
		previous := map[string]string{}
		for _, msg := range m.published {
			key := msg.Metadata[ordering.PartitionKeyMetadata]
			require.Less(t, previous[key], msg.UUID, "seed %d", seed)
			previous[key] = msg.UUID
		}
	}
	require.True(t, wasRefused, "no requeue has met a refusal")
	require.True(t, wasInterrupted, "no requeue was interrupted")
}

func TestReturnThatIsBlamedOnTheWrongMessageLosesNothing(t *testing.T) {
	m := storeWithLetters(newDeadLetter("1", "first"), newDeadLetter("2", "stored"), newDeadLetter("2", "returned"))
	attempts := map[string]int{}
	m.onPublish = func(msg *message.Message) error {
		key := msg.Metadata[ordering.PartitionKeyMetadata]
		if attempts[key]++; key == "stored" && attempts[key] == 1 || key == "returned" && attempts[key] > 1 {
			return amqpshard.ErrNoGroup
		}
		return nil
	}
	want := slices.Clone(m.stored[0][2:])
	_, err := m.queue().Requeue(t.Context(), nil, RepairOptions{})
	require.ErrorIs(t, err, amqpshard.ErrNoGroup)
	assert.Equal(t, want, m.stored[0])
}

func TestSuggestedFlagsAreSafeToPaste(t *testing.T) {
	m := storeWithLetters(newDeadLetter("1", "a", envelope.PoisonedSubscriber, ofGroup("it's $HOME")))
	_, err := m.queue().Requeue(t.Context(), nil, RepairOptions{})
	require.ErrorContains(t, err, `--also-group 'it'\''s $HOME'`)
}
