package operate_test

import (
	"fmt"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// BenchmarkSearch measures held find among 100,000 held messages in no lane, each with about 400 bytes of metadata and
// 500 of payload. Every message has the common value.
//
//	go run ./tests/services run postgres mariadb -- go test -run '^$' -bench Search -benchtime 5x ./deduplicator/operate
func BenchmarkSearch(b *testing.B) {
	const template = `{"event_id":"event-#","order_id":"order-#","ordering_held_record":"{\"topic\":\"orders\",` +
		`\"attempts\":3,\"subject\":{\"versioned_entity\":\"order-#\",\"version\":7}}","ordering_partition_key":"customer-#",` +
		`"ordering_published_at":"2026-12-17T15:04:05.123456789Z",` +
		`"traceparent":"00-5c1f0e7a9b3d4c2e8f6a1b0d9e8c7f6a-1a2b3c4d5e6f7a8b-01","version":"7"}`
	for _, driver := range testdb.Servers {
		b.Run(driver.Name, func(b *testing.B) {
			db := testdb.Open(b, driver)
			store := must(deduplicator.Open(b.Context(), db))(b)
			metadata := fmt.Sprintf(map[sqldb.Dialect]string{
				sqldb.PostgreSQL: "convert_to(%s, 'UTF8')", sqldb.MySQL: "%s", sqldb.SQLite: "CAST(%s AS BLOB)",
			}[driver.Dialect], "REPLACE(?, '#', CONCAT(i, ''))")
			testdb.Exec(b, db, core.StoreOf(store).Database().Bind("INSERT INTO held_messages ("+heldColumns+")"+
				" SELECT 'stock', CONCAT('event-', i), '', 0, 'permanent', 'malformed amount', 0, "+driver.Dialect.Now()+
				", NULL, 'orders', CONCAT('uuid-', i), "+metadata+", ? FROM "+testdb.Numbers(100_000)), template, make([]byte, 500))
			testdb.Exec(b, db, "INSERT INTO processed_messages (consumer_name, message_key, processed_at)"+
				" SELECT consumer_name, message_key, held_at FROM held_messages")
			for _, search := range []struct {
				name, value string
				code        int
			}{
				{"entity", "order-99999", 0}, {"partition key", "customer-99999", 0}, {"event id", "event-99999", 0},
				{"common value", "7", 0}, {"unknown", "order-0", 1},
			} {
				b.Run(search.name, func(b *testing.B) {
					for b.Loop() {
						if code, out := operate.Run(b.Context(), store, "", "find", search.value); code != search.code {
							b.Fatal(out)
						}
					}
					b.ReportMetric(b.Elapsed().Seconds()/float64(b.N), "s/op")
					b.ReportMetric(0, "ns/op")
				})
			}
		})
	}
}
