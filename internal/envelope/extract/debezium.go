package extract

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"
)

// object is a JSON object whose values are as they were sent, so that no number is rounded.
type object map[string]json.RawMessage

func (o object) has(field string) bool { return o[field] != nil && string(o[field]) != "null" }

// text returns the field if it is a string, and "" otherwise.
func (o object) text(field string) string {
	var text string
	_ = json.Unmarshal(o[field], &text) // Any other type leaves it empty.
	return text
}

// child returns the field if it is an object, and nil otherwise.
func (o object) child(field string) object {
	var child object
	_ = json.Unmarshal(o[field], &child) // Any other type leaves it nil.
	return child
}

// Change is a Debezium change event.
type Change struct {
	envelope, source object
}

// tombstone matches the non-empty forms of the record that Debezium sends after a delete event. Converters write null,
// alone or in a schema envelope, and Debezium Server's sinks for RabbitMQ and Redis write "default".
var tombstone = regexp.MustCompile(`(?s)^\s*(null|default|\{\s*"schema"\s*:.*,\s*"payload"\s*:\s*null\s*\})\s*$`)

// ParseChange reads a change event in JSON, with or without Kafka Connect's schema envelope.
func ParseChange(payload []byte) (Change, error) {
	var envelope object
	root, err := WrappedPath("").root(payload)
	if errors.Is(err, ErrTooLarge) {
		return Change{}, err
	}
	if err == nil && (json.Unmarshal(root, &envelope) != nil || !utf8.Valid(root)) {
		err = errors.New("the payload is not a JSON object in UTF-8")
	}
	if envelope["payload"] != nil && envelope["op"] == nil {
		envelope = envelope.child("payload")
	}
	change := Change{envelope: envelope, source: envelope.child("source")}
	switch {
	case err == nil && envelope.text("op") != "" && change.source != nil:
		return change, nil
	case tombstone.Match(payload):
		return Change{}, errors.New("the payload has no event, like a Kafka tombstone: filter it out in a middleware")
	case err != nil:
		return Change{}, withTrueCause(payload, err)
	}
	return Change{}, fmt.Errorf(`the payload is not a Debezium change event, which has "op" and "source": %s`,
		otherRecordHint(envelope))
}

// otherRecordHint says what a connector's record is, if it is no change event, and what to do about it.
func otherRecordHint(record object) string {
	switch {
	case record.has("specversion"):
		return "it is a CloudEvent, and Debezium gives several changes the same CloudEvents id: " +
			"set the connector's value.converter to org.apache.kafka.connect.json.JsonConverter"
	case record.has("ts_ms") && len(record) == 1:
		return "it is a heartbeat: filter it out in a middleware"
	case record["ddl"] != nil || record["tableChanges"] != nil:
		return "it is a schema change: filter it out in a middleware"
	case record.has("status") && record["data_collections"] != nil:
		return "it marks a transaction's boundary: filter it out in a middleware"
	}
	return "remove transformations that flatten it, such as ExtractNewRecordState, or filter out other events"
}

// withoutRow says why an event has neither "before" nor "after", by its "op".
var withoutRow = map[string]string{
	"t": "it is a truncate: handle it by hand, or filter it out",
	"m": "it is a logical decoding message: filter it out in a middleware",
	"d": "it is a delete, so check that the table's REPLICA IDENTITY includes its primary key",
}

// Row returns the values of the primary key. One column gives its value, and several are joined like
// deduplicator.FromParts.
func (c Change) Row(primaryKey []string) (string, error) {
	if len(primaryKey) == 0 {
		return "", errors.New("no primary key is given: pass the names of its columns to the Debezium extractor")
	}
	row := c.envelope.child("after")
	if row == nil {
		row = c.envelope.child("before")
	}
	if row == nil {
		cause := cmp.Or(withoutRow[c.envelope.text("op")], "a transformation may have removed it")
		return "", cmp.Or(c.checkConnector(), fmt.Errorf("the change event has no row: %s", cause))
	}
	var joined strings.Builder
	for _, column := range primaryKey {
		if !row.has(column) {
			return "", fmt.Errorf("the row has no value in the primary key column %q%s", column, spellingHint(row, column))
		}
		value := row.text(column)
		if value == "" || strings.ContainsRune(value, utf8.RuneError) {
			var compact bytes.Buffer
			_ = json.Compact(&compact, row[column]) // This cannot fail: the value has been parsed already.
			value = compact.String()
		}
		if len(primaryKey) == 1 {
			return value, nil
		}
		fmt.Fprintf(&joined, "%d:%s", len(value), value)
	}
	return joined.String(), nil
}

// logPositions has the fields of "source" that locate a change in the log of each supported connector.
var logPositions = map[string][]string{
	"postgresql": {"lsn"},
	"mysql":      {"file", "pos", "row"},
	"mariadb":    {"file", "pos", "row"},
}

// identifying are the fields of "source" that go into a key. Others, such as "version" and "sequence", can differ when
// a restarted connector resends a change. "ts_ms" is the database's time here, and distinguishes two changes if a log
// position is reused.
var identifying = []string{"name", "db", "schema", "table", "ts_ms", "lsn", "server_id", "file", "pos", "row"}

// Key returns the idempotency key of the change. Keys are stored, so its rules must never change.
//
// A position alone is not enough: the rows of a snapshot, of a COPY and of a compressed MySQL transaction share one.
// So the key covers the row's content too, which also keeps rows apart if primaryKey lacks a column.
func (c Change) Key(primaryKey []string) (string, error) {
	if err := c.checkConnector(); err != nil {
		return "", err
	}
	op, hasPosition := c.envelope.text("op"), c.hasPosition()
	// A truncate ("t") has no row to check.
	if op != "t" || len(primaryKey) == 0 {
		if _, err := c.Row(primaryKey); err != nil {
			return "", err
		}
	}
	if !hasPosition && op != "r" {
		return "", errors.New(`the change event has no log position: its "source" must keep "lsn", or "file", "pos" and "row"`)
	}

	identity := object{"op": c.envelope["op"]}
	for _, field := range identifying {
		if c.source.has(field) {
			identity[field] = c.source[field]
		}
	}
	// An incremental snapshot has no position of its own, so only the time of reading tells the rows of two such
	// snapshots apart.
	isIncremental := c.source.text("snapshot") == "incremental"
	if op == "r" && (!hasPosition || isIncremental) {
		hasSnapshotTime := !isIncremental && c.source.has("ts_ms") && string(c.source["ts_ms"]) != "0"
		if !c.envelope.has("ts_ms") && !hasSnapshotTime {
			return "", errors.New(`nothing tells this snapshot read from that of a later snapshot: ` +
				`the event must keep its top-level "ts_ms"`)
		}
		identity["read_at"] = c.envelope["ts_ms"]
	}
	canonical, err := json.Marshal([]object{identity, c.envelope.child("before"), c.envelope.child("after")})
	if err != nil {
		return "", fmt.Errorf("encode the change event: %w", err)
	}
	return fmt.Sprintf("debezium:%x", sha256.Sum256(canonical)), nil
}

// checkConnector returns an error if the event comes from a connector whose log positions are not known.
func (c Change) checkConnector() error {
	if connector := c.source.text("connector"); connector != "" && logPositions[connector] == nil {
		return fmt.Errorf("the Debezium connector %.32q is not supported, only postgresql, mysql and mariadb: "+
			"build a key from its log position and the primary key with deduplicator.FromParts", connector)
	}
	return nil
}

func (c Change) hasPosition() bool {
	connector := c.source.text("connector")
	isMissing := func(field string) bool { return !c.source.has(field) || string(c.source[field]) == `""` }
	for name, fields := range logPositions {
		if (connector == "" || connector == name) && !slices.ContainsFunc(fields, isMissing) {
			return true
		}
	}
	return false
}
