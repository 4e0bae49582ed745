package changes_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// server stands in for a broker's own tools, which the shared test servers lack.
type server interface {
	// backlog counts a consumer group's unfinished messages. On RabbitMQ it is exact only while no instance runs.
	backlog(topic, group string) int

	// stranded returns the queues that have messages.
	stranded() []string

	// createGroup and deleteGroup follow the page's steps for adding and removing a handler.
	createGroup(group string)
	deleteGroup(topic, group string)

	// discardBacklog follows the printed step for the consumer group stock.
	discardBacklog(text string)

	// loseBacklog deletes the queues of the consumer group stock, or on Kafka the topic.
	loseBacklog()
}

type kafka struct {
	*rig
	client sarama.Client
	admin  sarama.ClusterAdmin
}

func (r *rig) useKafka() {
	address := services.Value(r, services.Kafka)
	client := testdb.Must(sarama.NewClient(strings.Split(address, ","), sarama.NewConfig()))(r)
	k := kafka{rig: r, client: client, admin: testdb.Must(sarama.NewClusterAdminFromClient(client))(r)}
	r.server, r.url, r.prefix = k, "kafka://"+address, watermill.NewShortUUID()+"-"
	r.Cleanup(func() {
		for _, topic := range []string{
			"orders", "sales", "invoices", poisonTopic, "invoices.mail.poison", "orders.audit.poison", "orders.billing.poison",
		} {
			_ = k.admin.DeleteTopic(r.prefix + topic) // Not every test has each.
		}
		assert.NoError(r, k.admin.Close())
	})
}

func (k kafka) end(topic string, partition int32) int64 {
	return testdb.Must(k.client.GetOffset(topic, partition, sarama.OffsetNewest))(k)
}

// committed returns -1 if the consumer group has no offset.
func (k kafka) committed(topic, group string, partition int32) int64 {
	offsets := testdb.Must(k.admin.ListConsumerGroupOffsets(group, map[string][]int32{topic: {partition}}))(k)
	return offsets.GetBlock(topic, partition).Offset
}

func (k kafka) backlog(topic, group string) (lag int) {
	for partition := range int32(shards) {
		lag += int(k.end(topic, partition) - max(0, k.committed(topic, group, partition)))
	}
	return lag
}

// stranded finds nothing, because Kafka keeps no copies for a consumer group.
func (kafka) stranded() []string { return nil }

func (k kafka) createGroup(group string) {
	const command = `kafka-consumer-groups.sh .* --group \S+ --topic (\S+) \\\s+--reset-offsets --to-latest --execute`
	text := changingSection(k.T, "Adding a handler")
	k.resetOffsets(firstSubmatch(k.T, text, command), group, sarama.OffsetNewest)
}

// rewind follows the manual's command for the consumer group stock.
func (k kafka) rewind(to time.Time) {
	const command = `kafka-consumer-groups.sh .* --group stock --topic (\S+) \\\s+--reset-offsets --to-datetime \S+Z --execute`
	text := lostMessagesSection(k.T, "Replaying by a rewind")
	k.resetOffsets(firstSubmatch(k.T, text, command), "stock", to.UnixMilli())
}

func (k kafka) discardBacklog(text string) {
	require.Contains(k, text, "--reset-offsets --to-latest --execute")
	k.resetOffsets("orders", "stock", sarama.OffsetNewest)
}

// resetOffsets commits the offsets of a time in milliseconds, or of [sarama.OffsetNewest]. A kafka-consumer-groups.sh that
// times out changes nothing and reports nothing, so the manual must say how to confirm a reset.
func (k kafka) resetOffsets(topic, group string, to int64) {
	require.Regexp(k, `(?s)CURRENT-OFFSET.*--describe --group`, changingSection(k.T, "Confirming a reset of offsets"))
	topic, group = k.prefix+topic, k.prefix+group
	wanted := map[int32]sarama.OffsetAndMetadata{}
	for partition := range int32(shards) {
		offset := testdb.Must(k.client.GetOffset(topic, partition, to))(k)
		if offset < 0 { // No record is that new.
			offset = k.end(topic, partition)
		}
		wanted[partition] = sarama.OffsetAndMetadata{Offset: offset, LeaderEpoch: -1}
	}
	k.awaitNone("partitions with another offset", func() (others []string) {
		for partition, want := range wanted {
			if k.committed(topic, group, partition) != want.Offset {
				others = append(others, fmt.Sprint(partition))
			}
		}
		if others != nil {
			testdb.Must(k.admin.AlterConsumerGroupOffsets(group, map[string]map[int32]sarama.OffsetAndMetadata{topic: wanted}, nil))(k)
		}
		return others
	})
}

func (k kafka) loseBacklog() {
	topic := k.prefix + "orders"
	require.NoError(k, k.admin.DeleteTopic(topic))
	k.awaitNone("deleted topics that are still listed", func() []string {
		if _, isListed := testdb.Must(k.admin.ListTopics())(k)[topic]; isListed {
			return []string{topic}
		}
		return nil
	})
}

// deleteGroup does at once what Kafka does to an idle group after a week.
func (k kafka) deleteGroup(_, group string) {
	k.awaitNone("groups with members", func() []string {
		err := k.admin.DeleteConsumerGroup(k.prefix + group)
		if errors.Is(err, sarama.ErrNonEmptyGroup) {
			return []string{group}
		}
		require.NoError(k, err)
		return nil
	})
}

type rabbitMQ struct {
	*rig
	api, vhost string
	channel    *amqp.Channel
}

// useRabbitMQ creates a virtual host, in which topics and consumer groups have the page's own names.
func (r *rig) useRabbitMQ(name services.Name) {
	api := need.Variable(r, "TEST_"+strings.ToUpper(string(name))+"_MANAGEMENT_URL") + "/api/"
	q := rabbitMQ{rig: r, api: api, vhost: watermill.NewShortUUID()}
	q.manage(http.MethodPut, "vhosts")
	r.Cleanup(func() { q.manage(http.MethodDelete, "vhosts") })
	r.url = strings.TrimSuffix(services.Value(r, name), "/") + "/" + q.vhost
	connection := testdb.Must(amqp.Dial(r.url))(r)
	r.Cleanup(func() { assert.NoError(r, connection.Close()) })
	q.channel = testdb.Must(connection.Channel())(r)
	r.server = q
}

func (q rabbitMQ) manage(method, kind string) []byte {
	ctx := context.WithoutCancel(q.Context()) // A cleanup calls it too.
	request := testdb.Must(http.NewRequestWithContext(ctx, method, q.api+kind+"/"+q.vhost, nil))(q)
	request.Close = true
	response := testdb.Must(http.DefaultClient.Do(request))(q)
	defer func() { _ = response.Body.Close() }()
	body := testdb.Must(io.ReadAll(response.Body))(q)
	require.Less(q, response.StatusCode, http.StatusMultipleChoices, "%s %s: %s", method, kind, body)
	return body
}

// names returns the "queues" or "exchanges" that match a pattern as the page writes it.
func (q rabbitMQ) names(kind, pattern string) (names []string) {
	var all []struct{ Name string }
	require.NoError(q, json.Unmarshal(q.manage(http.MethodGet, kind), &all))
	for _, each := range all {
		if testdb.Must(path.Match(strings.ReplaceAll(pattern, "<number>", "[0-9][0-9][0-9]"), each.Name))(q) {
			names = append(names, each.Name)
		}
	}
	return names
}

// length waits for the consumers of stopped instances to end, which returns their unacked messages.
func (q rabbitMQ) length(name string) int {
	var queue amqp.Queue
	q.awaitNone("queues with consumers", func() []string {
		queue = testdb.Must(q.channel.QueueDeclarePassive(name, false, false, false, false, nil))(q)
		if len(q.running) == 0 && queue.Consumers > 0 {
			return []string{name}
		}
		return nil
	})
	return queue.Messages
}

func (q rabbitMQ) backlog(topic, group string) (messages int) {
	for shard := range shards {
		messages += q.length(fmt.Sprintf("%s.%s.%03d", topic, group, shard))
	}
	return messages
}

func (q rabbitMQ) stranded() []string {
	return slices.DeleteFunc(q.names("queues", "*.<number>"), func(name string) bool { return q.length(name) == 0 })
}

func (q rabbitMQ) createGroup(group string) {
	next := q.release
	next.newGroups = []string{group}
	q.roll(next, nil)
}

func (q rabbitMQ) discardBacklog(text string) {
	for _, command := range regexp.MustCompile(`rabbitmqctl purge_queue --vhost shop (\S+)`).FindAllStringSubmatch(text, -1) {
		queues := q.names("queues", strings.Replace(command[1], "000", "<number>", 1))
		require.NotEmpty(q, queues, command[0])
		for _, name := range queues {
			q.length(name) // waits until the queue has no consumers
			testdb.Must(q.channel.QueuePurge(name, false))(q)
		}
	}
}

func (q rabbitMQ) loseBacklog() {
	for _, name := range q.names("queues", "orders.stock.<number>") {
		testdb.Must(q.channel.QueueDelete(name, false, false, false))(q)
	}
}

func (q rabbitMQ) deleteGroup(topic, group string) {
	// Step 4 names two exchanges, and then two queues.
	listed := regexp.MustCompile("`orders.stock(\\..*?)?`").FindAllStringSubmatch(procedure.RemoveHandler.Steps(q.T)[3], -1)
	require.Len(q, listed, 4)
	printed := func(kind string, suffixes [][]string) (names []string) {
		for _, suffix := range suffixes {
			matches := q.names(kind, topic+"."+group+suffix[1])
			require.NotEmpty(q, matches, suffix[0])
			names = append(names, matches...)
		}
		return names
	}
	for _, name := range printed("exchanges", listed[:2]) {
		require.NoError(q, q.channel.ExchangeDelete(name, false, false))
	}
	for _, name := range printed("queues", listed[2:]) {
		testdb.Must(q.channel.QueueDelete(name, false, false, false))(q)
	}
}
