package pgxstore_test

import (
	"errors"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	watermillmw "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func TestPlainMiddlewaresGiveTheirHandlerATransactionOfPgx(t *testing.T) {
	t.Parallel()
	store, _ := open(t, testdb.PoolSize)
	router := message.NewDefaultRouter(nil)
	router.AddMiddleware(
		watermillmw.Retry{MaxRetries: 1}.Middleware,
		must(middleware.NewDeduplication(store, deduplicator.FromUUID()))(t),
		must(middleware.NewStaleRejection(store, ordering.FromMetadata("product"), ordering.VersionFromMetadata("version")))(t),
	)
	broker, failure := gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil), errors.New("not yet")
	router.AddConsumerHandler("stock", "sales", broker, func(msg *message.Message) error {
		_, err := pgxstore.Tx(msg.Context()).Exec(msg.Context(),
			"INSERT INTO stock VALUES ('apple', 1) ON CONFLICT (product) DO UPDATE SET quantity = stock.quantity + 1")
		err, failure = errors.Join(err, failure), nil
		return err
	})
	routers.Run(t, router)

	for _, version := range []string{"2", "2", "1", "3"} {
		msg := message.NewMessage("sale "+version, nil)
		msg.Metadata = message.Metadata{"product": "apple", "version": version}
		wait.Publish(t, broker, "sales", msg)
	}
	testdb.Want(t, store.DB(), 2, "SELECT quantity FROM stock")
}
