package broker_test

import (
	"fmt"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// reports keeps the errors of a test that may fail.
type reports struct {
	testing.TB
	text string
}

func (r *reports) Error(args ...any) { r.text += fmt.Sprint(args...) }

// statusService keeps each entity's newest version. Its events have the type "Changed".
type statusService struct {
	hasPlugin bool
	readsType string
}

// report returns what handlertest.TestRouter says of the service.
func (c statusService) report(t *testing.T, s server) string {
	topic, group := newTopic(t, s.url, topicOptions{shards: 2})
	publisher, all := openClients(t, s, broker.Config{
		Shards: 2, Group: group, Topics: map[string][]string{topic: {group}},
		MessageType: func(*message.Message) string { return "Changed" },
	})
	subscriber := testdb.Must(all.ForGroup(group, c.readsType))(t)
	db := testdb.Open(t, testdb.PGX)
	testdb.Exec(t, db, "CREATE TABLE statuses (id text PRIMARY KEY, version text)")
	store, router := testdb.Must(deduplicator.Open(t.Context(), db))(t), message.NewDefaultRouter(nil)

	entity, noLog := ordering.FromMetadata("entity"), middleware.Logger(watermill.NopLogger{})
	rejectStale := middleware.RejectStale(entity, ordering.VersionFromMetadata("version"))
	if c.hasPlugin {
		router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), rejectStale, middleware.Groups(50)))
	} else {
		poison := gochannel.NewGoChannel(gochannel.Config{}, nil)
		router.AddMiddleware(
			testdb.Must(middleware.NewFailureHandling(store, poison, poison, "poison", noLog))(t),
			testdb.Must(middleware.NewPartitioning(entity, middleware.Concurrency(16), noLog))(t),
			testdb.Must(middleware.NewDeduplication(store, deduplicator.FromUUID(), rejectStale, noLog))(t),
		)
	}
	router.AddConsumerHandler("status", topic, subscriber, func(msg *message.Message) error {
		_, err := middleware.Tx(msg.Context()).ExecContext(msg.Context(),
			"INSERT INTO statuses VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET version = $2",
			msg.Metadata.Get("entity"), msg.Metadata.Get("version"))
		return err
	})

	r := &reports{TB: t}
	handlertest.TestRouter(r, router, handlertest.RouterTest{
		Handler: "status", Versions: 3,
		Publish: func(entity, version int) error {
			msg := event(fmt.Sprint(entity), fmt.Sprint(entity, "/", version))
			msg.Metadata.Set("version", fmt.Sprint(version))
			return publisher.Publish(topic, msg)
		},
		Rows: func(entity int) string {
			const query = "SELECT COALESCE(MAX(version), '0') FROM statuses WHERE id = $1"
			return fmt.Sprint(testdb.Count(t, db, query, fmt.Sprint(entity)))
		},
	})
	return r.text
}

func TestHandlertestPassesACorrectRouterOnEachBroker(t *testing.T) {
	t.Parallel()
	onEachSubscriber(t, func(t *testing.T, s server) {
		require.Empty(t, statusService{readsType: "Changed"}.report(t, s), "the middlewares")
		require.Empty(t, statusService{readsType: "Changed", hasPlugin: true}.report(t, s), "the plugin")
	})
}

func TestHandlertestFindsAMisspeltTypeInForGroup(t *testing.T) {
	t.Parallel()
	require.Contains(t, statusService{readsType: "Chnaged"}.report(t, server{url: kafkaURL(t)}), "types in ForGroup")
}
