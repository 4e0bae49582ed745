package poisoned_test

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/env"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/proxy"
)

// killedRun stops at the message with a UUID, before or after it has published that.
type killedRun struct {
	URL, Topic string
	Reader     envelope.Origin
	UUID       string
	Publishes  bool
}

func requeueUntilKilled(settings []byte, report func(string)) error {
	var run killedRun
	if err := json.Unmarshal(settings, &run); err != nil {
		return err
	}
	publisher, _, err := broker.Open(run.URL, broker.Config{}, nil)
	if err != nil {
		return err
	}
	options := through(func(topic string, msg *message.Message) (err error) {
		if msg.UUID != run.UUID || run.Publishes {
			err = publisher.Publish(topic, msg)
		}
		if msg.UUID == run.UUID && err == nil {
			report("stopped")
			select {}
		}
		return err
	})
	options.Queue = run.Reader.Queue
	queue, err := broker.NewPoisonQueue(run.URL, broker.Config{Group: run.Reader.Group}, run.Topic, options)
	if err == nil {
		_, err = queue.Requeue(context.Background(), nil, toTopic)
	}
	return err
}

func TestKilledRunRepeatsOnlyTheMessageThatItHasPublished(t *testing.T) {
	onSetUps(t, func(r *rig) {
		r.createAndPoison1234()
		for _, uuid := range []string{"2", "3"} {
			run := killedRun{URL: r.url, Topic: r.poisonTopic, Reader: r.reader(r.poisonTopic), UUID: uuid, Publishes: uuid == "3"}
			process := child.Spawn(r.TB.(*testing.T), run)
			process.Await("the stop", func(line string) bool { return line == "stopped" })
			process.Kill()
		}
		r.requeueAll()
		require.Empty(r, r.joinedUUIDs(r.poisonTopic))
		require.Equal(r, "12334", r.joinedUUIDs(r.topic))
	})
}

// A step is anything that the command sends to the broker. The short form takes every few, from a random start.
func TestCommandKilledAtEachStepLosesNothing(t *testing.T) {
	first, stride := 1, 1
	if !need.Long() {
		stride = 13
		first += int(env.Seed(t, "POISONED_SEED") % 13)
	}
	setUps := []setUp{quorumOn4, kafka}
	if need.Long() {
		setUps = append(setUps, shardsOn3)
	}
	on(t, setUps, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		steps := 0
		for step, isKilled := first, true; isKilled; step += stride {
			// Each batch has several orders. The event "x" is not selected.
			var letters []*message.Message
			prefix := strconv.Itoa(step) + "-"
			for order := range strings.SplitSeq("abcde", "") {
				for _, uuid := range []string{"1", "2"} {
					letters = append(letters, r.failed(event(uuid, prefix+order)))
				}
			}
			other := r.failed(event("x", "other"))
			other.Metadata[envelope.PoisonedHandler] = "other"
			require.NoError(r, r.publisher.Publish(r.poisonTopic, slices.Insert(letters, 3, other)...))
			isKilled = r.killAt(step, "requeue", "--handler", "reserve", "--yes")
			r.requeue(func(letter broker.DeadLetter) bool { return letter.Key != "other" })
			require.Regexp(r, "^x+$", r.discardAll(r.poisonTopic), "step %d", step)
			requeued := r.requeuedByOrder()
			for order := range strings.SplitSeq("abcde", "") {
				require.Regexp(r, "^1[12]*2$", requeued[prefix+order], "step %d", step)
			}
			steps++
		}
		r.Logf("killed at %d steps", steps-1)
		require.Greater(r, steps, 1)
	})
}

// discardAll discards a topic's messages, and returns their UUIDs.
func (r *rig) discardAll(topic string) (uuids string) {
	note := broker.RepairOptions{Report: func(letter broker.DeadLetter, _ error) { uuids += letter.Message.UUID }}
	testdb.Must(r.queue(topic, broker.PoisonOptions{}).Discard(r.Context(), nil, note))(r)
	return uuids
}

// requeuedByOrder returns the UUIDs of each order in the topic.
func (r *rig) requeuedByOrder() map[string]string {
	uuids := map[string]string{}
	for _, letter := range r.list(r.topic) {
		uuids[letter.Key] += letter.Message.UUID
	}
	return uuids
}

// killAt kills the command before the broker gets its step, and reports whether it had so many.
func (r *rig) killAt(step int, args ...string) bool {
	newProxy := proxy.New
	if r.isKafka() {
		newProxy = proxy.NewKafka
	}
	between := newProxy(r, r.host())
	defer between.Refuse(true)
	cmd := r.command(poisonedProgram, append(args, "--url", strings.Replace(r.url, r.host(), between.Address, 1))...)
	var seen atomic.Int64
	started := make(chan struct{})
	between.FilterRequests(func(data []byte) bool {
		<-started
		if !r.isKafka() || !asksAboutAGroup(data) {
			seen.Add(1)
		}
		if seen.Load() < int64(step) {
			return true
		}
		_ = cmd.Process.Kill()
		return false
	})
	require.NoError(r, cmd.Start())
	close(started)
	_ = r.awaitExit(cmd)
	require.LessOrEqual(r, cmd.ProcessState.ExitCode(), 0, "step %d", step)
	return !cmd.ProcessState.Exited()
}

// asksAboutAGroup is true of Kafka requests that change nothing, and whose number depends on the groups of other tests.
func asksAboutAGroup(request []byte) bool {
	keys := []kmsg.Key{kmsg.FindCoordinator, kmsg.OffsetFetch, kmsg.DescribeGroups}
	return len(request) >= 6 && slices.Contains(keys, kmsg.Key(binary.BigEndian.Uint16(request[4:])))
}
