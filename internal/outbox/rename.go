package outbox

import (
	"github.com/watermillidempotent/watermill-idempotent/internal/rename"
)

// RenamedTables says how this package's tables follow the new name of a handler or an outbox. Scheduled messages come
// first, because they turn into outputs. Numbers stay, and so does each entity's order.
func RenamedTables() []rename.Table {
	return []rename.Table{
		{Name: "scheduled_messages", Cursor: "consumer_name"},
		{Name: "output_messages", Cursor: "number"},
	}
}
