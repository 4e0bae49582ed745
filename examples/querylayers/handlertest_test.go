package querylayers_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/examples/querylayers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/teststore"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

// TestRouter fails a handler that does not wrap a statement's error, so no query layer may lose that error on its way.
func TestHandlertestPassesARouterOnEachLayer(t *testing.T) {
	t.Parallel()
	for name, l := range layers {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := l.openPool(t)
			pool.SetMaxOpenConns(testdb.PoolSize)
			testdb.Exec(t, pool, "CREATE TABLE stocks (product varchar(40) PRIMARY KEY, quantity bigint NOT NULL)")
			db := middleware.JoinDB(pool)
			t.Cleanup(func() { require.NoError(t, db.Close()) })
			stocks := testdb.Must(l.open(db))(t)

			router, pubSub := message.NewDefaultRouter(nil), gochannel.NewGoChannel(gochannel.Config{}, nil)
			withMiddleware(t, router, teststore.Open(t, db))
			router.AddConsumerHandler("stock", "sales", pubSub, func(msg *message.Message) error {
				switch product, version, _ := strings.Cut(msg.UUID, "/"); version {
				case "1":
					return stocks.Add(msg.Context(), product, 10)
				case "2":
					return stocks.Set(msg.Context(), product, 20)
				default:
					return querylayers.Take(msg.Context(), stocks, product)
				}
			})
			handlertest.TestRouter(t, router, handlertest.RouterTest{
				Handler: "stock", Versions: 3, InOrder: true,
				Publish: func(product, version int) error {
					return pubSub.Publish("sales", message.NewMessage(fmt.Sprint(product, "/", version), nil))
				},
				Rows: func(product int) string {
					query := fmt.Sprintf("SELECT COALESCE(MAX(quantity), 0) FROM stocks WHERE product = '%d'", product)
					return fmt.Sprint(testdb.Count(t, pool, query))
				},
			})
		})
	}
}
