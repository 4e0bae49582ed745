package outbox

import (
	"context"
	"fmt"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// smallOutput is a size, in bytes, that every usable MySQL server accepts, even with each byte escaped.
const smallOutput = 256 << 10

// explainTooLarge replaces the error of storing outputs if one of them is too large for MySQL. The server closes the
// connection on such a statement, and the driver's error then looks like an outage, or like rows that were left open.
func (o *Outbox) explainTooLarge(ctx context.Context, outputs []Output, err error) error {
	if err == nil || o.table.db.Dialect != sqldb.MySQL || sqldb.Answered(err) && !sqldb.Unstorable(err) {
		return err
	}
	size := 0
	for _, out := range outputs {
		size = max(size, len(out.Message.Payload))
	}
	if size < smallOutput {
		return err
	}
	// The failed transaction still has its slot and its connection, so do not wait long for another.
	ctx, cancel := context.WithTimeout(sqldb.Unlimited(ctx), 5*time.Second)
	defer cancel()
	var limit int
	if o.table.db.QueryRowContext(ctx, "SELECT @@max_allowed_packet").Scan(&limit) != nil || 2*(size+smallOutput) < limit {
		return err
	}
	return fmt.Errorf("an output has %d bytes, and the server's max_allowed_packet is %d: "+
		"raise that to more than twice the output's size", size, limit)
}
