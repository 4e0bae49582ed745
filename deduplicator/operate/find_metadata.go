package operate

import (
	"bytes"
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"maps"
	"slices"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
)

// The column entity is set only for messages that KeepOrder or Sequence keeps in order. So the search also looks for
// metadata fields that equal the search term. Such a hit may be a coincidence: "7" may be another order's version. That
// is why a hit names the fields that have matched, and no action selects messages by metadata.

// hit is a result of the search.
type hit struct {
	Match

	// These are set if the message was found by its metadata.
	Fields []string            `json:"fields,omitempty"` // the metadata fields that equal the search term
	Reason deduplicator.Reason `json:"reason,omitempty"`
}

// entityField is the field name that a hit shows if the match is the entity that an option such as RejectStale has read.
const entityField = "(entity)"

// namesEntity reports whether a field is known to be an id, which every user may see.
func namesEntity(field string) bool { return field == entityField || field == envelope.PartitionKey }

// These notices tell the operator that a list may lack some held messages.
const (
	onlyLanes = "Selecting by entity covers only the messages that KeepOrder or Sequence keeps in order under that name."
	moreHits  = "More messages have this value: at most 100 are listed for each field."
)

// metadataSearch finds the held and skipped messages that have a value in their metadata.
type metadataSearch struct {
	Value string

	// AllFields is false for a user who may not read metadata, and who must not learn it by guessing either.
	AllFields bool

	// OutsideLanes searches only those held messages that have no entity, to avoid reading a large backlog of blocked
	// messages. If it is false, all rows are read.
	OutsideLanes bool

	Hits []hit
	More bool // Some field has more hits than are listed.

	counts map[string]int // of hits, by field
	full   [][]byte       // the storedForm of each field that already has more than a page of hits
}

// query selects a superset of the hits. Metadata that is not UTF-8 is not stored as a JSON object, so the patterns cannot
// match it, and its row is always selected.
func (s *metadataSearch) query(ctx context.Context, db *sqldb.Database, inAnyField, inRecord []byte) (*sql.Rows, error) {
	contains := metadataContains(db.Dialect)
	from := func(isSkipped bool) string {
		return "SELECT " + matchColumns(db.Dialect, isSkipped) + ", reason, topic, metadata FROM " + heldstore.TableFor(isSkipped) +
			" WHERE entity <> ? AND (" + contains + " OR " + contains + " OR SUBSTR(metadata, 1, 1) <> ?)"
	}
	held, args := from(false), []any{key(s.Value), inAnyField, inRecord, objectStart}
	var handlerArgs []any
	if s.OutsideLanes {
		handlers, err := heldQueues.handlers(ctx, db) // The index on entity starts with the handler, so name them all.
		if err != nil {
			return nil, err
		}
		among, names := sqldb.In(append(handlers, "")) // The "" avoids an empty IN list, which is invalid SQL.
		held, handlerArgs = held+" AND entity = '' AND consumer_name"+among, names
	}
	query := held + " UNION ALL " + from(true)
	return db.QueryContext(ctx, db.Bind(query), slices.Concat(args, handlerArgs, args)...)
}

// metadataContains is the condition that the column metadata contains the bytes of a parameter.
func metadataContains(d sqldb.Dialect) string {
	if d == sqldb.PostgreSQL {
		return "POSITION(CAST(? AS bytea) IN metadata) > 0"
	}
	return "INSTR(metadata, ?) > 0"
}

var objectStart = []byte("{")

// run searches, and sets Hits. It leaves out the messages in known, and those whose column entity equals s.Value.
func (s *metadataSearch) run(ctx context.Context, db *sqldb.Database, known []Match) error {
	inAnyField, inRecord := []byte(":"+jsonString(s.Value)), s.storedForm(entityField)
	s.counts = map[string]int{}
	rows, err := s.query(ctx, db, inAnyField, inRecord)
	err = sqldb.EachRow(rows, err, func() error {
		var reason deduplicator.Reason
		var topic string
		var metadata sql.RawBytes
		m, err := scanMatch(func(columns ...any) error { return rows.Scan(append(columns, &reason, &topic, &metadata)...) })
		// Decode a row only if it matches in a field that still needs hits. A value such as a version may be in every
		// row, and decoding them all would take seconds.
		unlisted := bytes.Count(metadata, inAnyField) + bytes.Count(metadata, inRecord)
		for _, field := range s.full {
			unlisted -= bytes.Count(metadata, field)
		}
		isCandidate := err == nil && (unlisted > 0 || !bytes.HasPrefix(metadata, objectStart))
		if isCandidate && !slices.ContainsFunc(known, func(k Match) bool { return k.ID == m.ID }) {
			msg, _ := envelope.DecodeMessage("", metadata, nil) // Damaged metadata reads as none.
			in := executor.HeldInput(&heldstore.Message{Topic: topic, Message: msg})
			m.Key = cmp.Or(in.ConflictingKey(), m.Key)
			s.add(hit{Match: m, Reason: reason}, s.matchingFields(&in))
		}
		return err
	})
	slices.SortFunc(s.Hits, func(a, b hit) int { return cmp.Or(s.rank(a)-s.rank(b), cmp.Compare(a.ID, b.ID)) })
	return err
}

// rank is a hit's sort key. Matches of an entity or a partition key come first. Other fields follow by rarity, because
// the field with the fewest hits is the likeliest to be an id.
func (s *metadataSearch) rank(h hit) int {
	if slices.ContainsFunc(h.Fields, namesEntity) {
		return 0
	}
	return s.rarity(h)
}

// add lists a message unless each of its matching fields already has a full page of hits. With one limit for all fields,
// the events with version 7 would crowd out those of order 7.
func (s *metadataSearch) add(found hit, fields []string) {
	for _, field := range fields {
		if s.counts[field]++; s.counts[field] == pageSize+1 {
			s.full = append(s.full, s.storedForm(field))
		}
		if s.AllFields || namesEntity(field) {
			found.Fields = append(found.Fields, field)
		}
	}
	if s.rarity(found) <= pageSize {
		s.Hits = append(s.Hits, found)
	} else if len(found.Fields) > 0 {
		s.More = true
	}
}

// rarity returns the number of hits in the rarest field of h, up to one more than a page.
func (s *metadataSearch) rarity(h hit) int {
	fewest := pageSize + 1
	for _, field := range h.Fields {
		fewest = min(fewest, s.counts[field])
	}
	return fewest
}

func (s *metadataSearch) matchingFields(in *executor.Input) (fields []string) {
	if subject, entity := in.RecordedSubject(), key(s.Value); subject.Entity == entity || subject.VersionedEntity == entity {
		fields = append(fields, entityField)
	}
	for _, field := range slices.Sorted(maps.Keys(in.Message.Metadata)) {
		if in.Message.Metadata[field] == s.Value {
			fields = append(fields, field)
		}
	}
	return fields
}

// storedForm returns the bytes that the column metadata contains if field equals s.Value.
func (s *metadataSearch) storedForm(field string) []byte {
	if field != entityField {
		return []byte(jsonString(field) + ":" + jsonString(s.Value))
	}
	// The executor stores the message's executor.Subject as JSON inside a JSON string, so the pattern is escaped twice.
	// It matches both Entity and VersionedEntity, whose JSON names end in "entity".
	return []byte(strings.TrimSuffix(jsonString(`entity":` + jsonString(key(s.Value)))[1:], `"`))
}

func jsonString(s string) string {
	encoded, _ := json.Marshal(s) // A string can always be encoded.
	return string(encoded)
}
