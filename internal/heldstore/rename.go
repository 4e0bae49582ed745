package heldstore

import (
	"github.com/watermillidempotent/watermill-idempotent/internal/rename"
)

// RenamedTables says how this package's tables follow a handler's new name. Ids stay, and so does each lane's order.
func RenamedTables() []rename.Table {
	return []rename.Table{
		{Name: "held_messages", Cursor: "message_key"},
		{Name: "skipped_messages", Cursor: "message_key"},
		{Name: "entity_lanes", Cursor: "entity", Key: []string{"entity", "lane"}, Higher: "linked_at"},
	}
}
