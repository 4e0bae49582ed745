package legacy_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/redis/go-redis/v9"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/redisstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestEntityKeysAndLanesAreUnchanged(t *testing.T) {
	t.Parallel()
	const uuid = "0198C5A1-7d3e-7000-8000-5F3A1C2B4D6E"
	keys := append(ids("order", 1, 500), "", "Łódź", uuid, uuid+"\n", uuid[1:], "g"+uuid[1:], strings.ReplaceAll(uuid, "-", ""))
	var got []string
	for i, key := range keys {
		canonical, err := ordering.EntityUUID(key)
		got = append(got, fmt.Sprintln(ordering.Lane(key, 1+i*i), ordering.EntityParts(key, "", "é"),
			ordering.EntityInt64(int64(5-i)), canonical, errors.Is(err, ordering.ErrInvalidKey)))
	}
	require.Equal(t, runOld(t, append([]string{"keys"}, keys...)...).Values, got)
}

func TestRedisValuesAreHonoured(t *testing.T) {
	t.Parallel()
	addr, namespace := testdb.Server(t, "TEST_REDIS_ADDR"), watermill.NewUUID()
	old := runOld(t, "redis", addr, namespace)
	client := redis.NewClient(&redis.Options{Addr: addr})
	t.Cleanup(func() { assert.NoError(t, client.Close()) })

	var seen recorder
	broker := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(nil)
	router.AddPlugin(redisstore.Deduplicate(client, deduplicator.FromMetadata("event_id"), redisstore.Service(namespace)))
	router.AddConsumerHandler("index", "index", broker, seen.handle)
	routers.Run(t, router)
	published := make(chan error, 1)
	go func() { published <- broker.Publish("index", old.Delivered["index"][0], event("a", 2)) }()
	seen.await(t, "index", "a-2")
	require.NoError(t, wait.Receive(t, "the ack of a-2", published))
}
