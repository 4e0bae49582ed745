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

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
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
		for _, topic := range []string{"orders", "sales", poisonTopic} {
			_ = k.admin.DeleteTopic(r.prefix + topic) // Not every test has each.
		}
		assert.NoError(r, k.admin.Close())
	})
}

func (k kafka) end(topic string, partition int32) int64 {
	return testdb.Must(k.client.GetOffset(topic, partition, sarama.OffsetNewest))(k)
}

func (k kafka) backlog(topic, group string) (lag int) {
	for partition := range int32(shards) {
		offsets := testdb.Must(k.admin.ListConsumerGroupOffsets(group, map[string][]int32{topic: {partition}}))(k)
		lag += int(k.end(topic, partition) - max(0, offsets.GetBlock(topic, partition).Offset))
	}
	return lag
}

// stranded finds nothing, because Kafka keeps no copies for a consumer group.
func (kafka) stranded() []string { return nil }

func (k kafka) createGroup(group string) {
	const command = `kafka-consumer-groups.sh .* --group \S+ --topic (\S+) \\\s+--reset-offsets --to-latest --execute`
	topic := k.prefix + find(k.T, section(k.T, "Adding a handler"), command)
	ends := map[int32]sarama.OffsetAndMetadata{}
	for partition := range int32(shards) {
		ends[partition] = sarama.OffsetAndMetadata{Offset: k.end(topic, partition), LeaderEpoch: -1}
	}
	offsets := map[string]map[int32]sarama.OffsetAndMetadata{topic: ends}
	for _, err := range testdb.Must(k.admin.AlterConsumerGroupOffsets(k.prefix+group, offsets, nil))(k).Errors[topic] {
		require.ErrorIs(k, err, sarama.ErrNoError)
	}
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

func (q rabbitMQ) deleteGroup(topic, group string) {
	printed := func(kind string) (names []string) {
		list := find(q.T, section(q.T, "Removing a handler"), "the "+kind+"\\s+(`\\S+`\\s+and\\s+`\\S+`)")
		for _, suffix := range regexp.MustCompile("`orders.stock(.*?)`").FindAllStringSubmatch(list, -1) {
			matches := q.names(kind, topic+"."+group+suffix[1])
			require.NotEmpty(q, matches, suffix[0])
			names = append(names, matches...)
		}
		return names
	}
	for _, name := range printed("exchanges") {
		require.NoError(q, q.channel.ExchangeDelete(name, false, false))
	}
	for _, name := range printed("queues") {
		testdb.Must(q.channel.QueueDelete(name, false, false, false))(q)
	}
}
