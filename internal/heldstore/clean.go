package heldstore

import (
	"context"
	"database/sql"
	"time"
)

// Cleanup returns the statements that each delete up to limit of a handler's rows that are no longer needed: messages
// that were skipped more than retention ago, and links to empty lanes. Margin covers transactions in flight. The only
// parameter is the handler, as it is stored.
func (t *Table) Cleanup(retention, margin time.Duration, limit int) []string {
	const (
		ofHandler = " AND p.consumer_name = ?"
		unused    = ofHandler + " AND NOT EXISTS (SELECT 1 FROM {held_messages} h" +
			" WHERE h.consumer_name = p.consumer_name AND h.entity = p.lane)"
	)
	d := t.db.Dialect
	skipped := d.DeleteOldest("{skipped_messages}", "skipped_at", d.FromNow(-retention-margin), ofHandler, limit, "id")
	if !t.config.HasLinks {
		return []string{t.db.Bind(skipped)}
	}
	links := d.DeleteOldest("{entity_lanes}", "linked_at", d.FromNow(-margin), unused, limit,
		"consumer_name", "entity", "lane")
	return []string{t.db.Bind(skipped), t.db.Bind(links)}
}

// DeleteLinks deletes the links of an entity and returns their number. Handler and entity are given as they are stored.
func (t *Table) DeleteLinks(ctx context.Context, tx *sql.Tx, handler, entity string) (int64, error) {
	if !t.config.HasLinks {
		return 0, nil
	}
	result, err := tx.ExecContext(ctx, t.db.Bind("DELETE FROM {entity_lanes}"+whereEntity), handler, entity)
	if err != nil {
		return 0, err
	}
	return result.RowsAffected()
}
