package poisoned_test

import (
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// recorder is a service without deduplication, so that every delivery shows. It fails until it is repaired.
type recorder struct {
	*rig
	isRepaired atomic.Bool
	handled    chan *message.Message
}

func (r *rig) startRecorder() *recorder { return r.startRecorderBehind(ownHandling) }

func (r *rig) startRecorderBehind(handling failureHandling, further ...message.HandlerMiddleware) *recorder {
	s := &recorder{rig: r, handled: make(chan *message.Message, 100)}
	r.createTopics(r.topic, r.poisonTopic)
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddMiddleware(append(handling(r, nil), further...)...)
	router.AddConsumerHandler("reserve", r.topic, r.subscriber, func(msg *message.Message) error {
		if !s.isRepaired.Load() {
			return errBroken
		}
		s.handled <- msg
		return nil
	})
	routers.Run(r, router)
	return s
}

// repairAfterDeadLetters waits for that many dead letters, and then lets the handler succeed.
func (s *recorder) repairAfterDeadLetters(deadLetters int) {
	s.Helper()
	s.await("the dead letters", func() bool { return len(s.list(s.poisonTopic)) == deadLetters })
	s.isRepaired.Store(true)
}

func (s *recorder) next() *message.Message {
	s.Helper()
	s.await("a message", func() bool { return len(s.handled) > 0 })
	return <-s.handled
}

// printed returns the parts of a command in the manual, with a service's name in place of "stock".
func (r *rig) printed(page, command, service string) []string {
	text := strings.ReplaceAll(string(testdb.Must(os.ReadFile("../../../docs/"+page))(r)), "stock", service)
	parts := regexp.MustCompile("rabbitmqctl " + command).FindStringSubmatch(text)
	require.NotNil(r, parts, "%s has no rabbitmqctl %s", page, command)
	return parts[1:]
}

// startAsPrinted runs a service under the manual's RabbitMQ permissions and policy. Its rig has the URL for repairs.
func (r *rig) startAsPrinted(name string) *recorder {
	if r.isKafka() {
		return r.service(name, r.url).startRecorder()
	}
	policy := r.printed("brokers/rabbitmq.md", `set_policy .*--priority (\d+) \w+ '(.*)' '(.*)'`, name)
	r.policy(name, policy[1], policy[0], policy[2])
	own := r.printed("brokers/rabbitmq.md", `set_permissions `+name+` '(.*)' '(.*)' '(.*)'`, name)
	repair := r.printed("reference/poisoned.md", `set_permissions repair '(.*)' '(.*)' '(.*)'`, name)
	s := r.service(name, r.user(own[0], own[1], own[2])).startRecorder()
	s.url = r.user(repair[0], repair[1], repair[2])
	return s
}

func TestRepairOfOneServiceChangesNothingInAnother(t *testing.T) {
	on(t, []setUp{shardsOn3, shardsOn4, {services.AMQP4, watermillClients}, kafka}, func(r *rig) {
		if !r.isKafka() {
			r.policy("everything", ".", lowestPriority, `{"message-ttl":1}`)
		}
		stock, mail := r.startAsPrinted("stock"), r.startAsPrinted("mail")
		require.NoError(r, r.publisher.Publish(r.topic, event("1", "order-7"), event("2", "order-7"), event("3", "order-7")))
		stock.repairAfterDeadLetters(3)
		mail.repairAfterDeadLetters(3)

		stock.runPoisonedCommand("discard", "2", "--yes")
		requeue := []string{"requeue", "--all", "--yes", "--set", "version=2"}
		if r.isKafka() {
			require.Contains(r, stock.poisonedFails(requeue...), mail.group)
			require.Equal(r, "13", stock.joinedUUIDs(stock.poisonTopic))
		} else {
			stock.runPoisonedCommand(requeue...)
			require.Equal(r, "13", stock.next().UUID+stock.next().UUID)
		}
		require.NoError(r, r.publisher.Publish(r.topic, event("last", "order-7")))
		require.Equal(r, "last", stock.next().UUID)
		require.Equal(r, "last", mail.next().UUID)
		require.Equal(r, "123", mail.joinedUUIDs(mail.poisonTopic))
	})
}

func TestSharedPoisonTopicSendsNothingToTheOtherServiceUnasked(t *testing.T) {
	onSetUps(t, func(r *rig) {
		mail := r.service("mail", r.url)
		mail.poisonTopic = r.poisonTopic
		r.createTopics(r.topic, r.poisonTopic)
		mail.createTopics(r.topic, r.poisonTopic)
		mail.poisonEachCharacter("m")
		r.poisonEachCharacter("s")
		require.Contains(r, r.poisonedFails("requeue", "--all", "--yes", "--all-groups"), "may be another service")
		require.Equal(r, "s", r.joinedUUIDs(r.topic))
		require.NotContains(r, mail.joinedUUIDs(r.topic), "m")
		require.Equal(r, "ms", mail.joinedUUIDs(r.poisonTopic))

		r.runPoisonedCommand("requeue", "m", "--yes", "--all-groups", mail.toReader())
		require.Contains(r, mail.joinedUUIDs(r.topic), "m")
	})
}

func TestOneRunRepairsAllGroupsOfAServiceWithTheFlagsThatItSuggests(t *testing.T) {
	onSetUps(t, func(r *rig) {
		r.createTopics(r.topic, r.poisonTopic)
		groups := []*rig{r, r.otherGroup("stock-status"), r.otherGroup("stock-charge")}
		for i, group := range groups {
			group.poisonEachCharacter("123"[i : i+1])
		}
		refusal := r.poisonedFails("requeue", "2", "3", "--yes")
		flags := regexp.MustCompile(`add (--also-group.*)`).FindStringSubmatch(refusal)
		require.NotNil(r, flags, refusal)
		require.Equal(r, r.isKafka(), strings.Contains(flags[1], "--all-groups"))

		mail := r.otherGroup("mail") // of another service
		mail.poisonEachCharacter("m")
		operator := *r
		if !r.isKafka() && !r.isUnsharded() {
			granted := r.printed("reference/poisoned.md", `set_permissions repair '(.*)' '(.*)' '(.*)'`, "stock")
			operator.url = r.user(granted[0], granted[1], granted[2])
		}
		output := operator.poisonedFails(strings.Fields("requeue --all --yes " + flags[1])...)
		require.Contains(r, output, "Requeued 3 dead letters")
		require.Equal(r, "m", r.joinedUUIDs(r.poisonTopic))
		want := []string{"1", "2", "3", ""}
		if r.isKafka() {
			want = []string{"123", "123", "123", "123"}
		}
		for i, group := range append(groups, mail) {
			require.Equal(r, want[i], group.joinedUUIDs(r.topic), group.group)
		}
	})
}
