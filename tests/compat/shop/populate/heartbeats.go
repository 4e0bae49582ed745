//go:build before_format6

package main

import (
	"context"
	"database/sql"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/compat/shop"
)

// populateOldHeartbeats fills handler_instances. In format 5, a release writes that table only while an instance
// of an earlier release is alive, so this function sends the heartbeats of such an instance until the shop has answered.
func populateOldHeartbeats(ctx context.Context, s *shop.Shop, db *sql.DB) {
	now := shop.Now(s.Store)
	must(db.ExecContext(ctx, "INSERT INTO handler_instances (consumer_name, instance, service, topic, report, seen_at) "+
		"VALUES ('retired', 'earlier', 'shop', 'retired', '{}', "+now+")"))
	// Without the whole primary key, MySQL would lock every row and gap, and could deadlock with the shop's inserts.
	heartbeat := "UPDATE handler_instances SET seen_at = " + now + " WHERE consumer_name = 'retired' AND instance = 'earlier'"
	for rows := 0; rows == 0; time.Sleep(20 * time.Millisecond) {
		must(db.ExecContext(ctx, heartbeat))
		check(db.QueryRowContext(ctx, "SELECT COUNT(*) FROM handler_instances WHERE instance <> 'earlier'").Scan(&rows))
	}
}
