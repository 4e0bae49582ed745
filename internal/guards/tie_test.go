package guards_test

import (
	"context"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/guards"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func rejectStale() guards.Guard {
	return guards.RejectStale(ordering.FromMetadata("entity"), ordering.VersionFromMetadata("number"))
}

// withContent returns an event of the entity "a".
func withContent(version, content string) *message.Message {
	msg := message.NewMessage("", nil)
	msg.Metadata = message.Metadata{"entity": "a", "number": version}
	msg.SetContext(context.WithValue(msg.Context(), envelope.FingerprintKey{}, core.FingerprintOf([]byte(content))))
	return msg
}

func TestTieIsRefusedUnlessItHasTheSameContent(t *testing.T) {
	t.Parallel()
	testdb.On(t, append([]testdb.Driver{testdb.MySQLFoundRows}, testdb.Servers...), func(t *testing.T, database *testdb.Database) {
		db, guard := prepare(t, database, rejectStale())
		var events []*message.Message
		var want []string
		for _, version := range []string{"0", "5", "2147483647", "4611686018427387904"} {
			events = append(events, withContent(version, "updated"), withContent(version, "updated"), withContent(version, "deleted"))
			want = append(want, "ok", "stale", "invalid")
		}
		var alone, inTurn []string
		for _, msg := range events {
			alone = append(alone, judge(t, db, guard, msg, false))
			inTurn = append(inTurn, judgeTogether(t, db, guard, "in turn", 1, []*message.Message{msg})...)
		}
		assert.Equal(t, want, alone)
		assert.Equal(t, want, inTurn)
		assert.Equal(t, want, judgeTogether(t, db, guard, "together", len(events), events))
	})
}

func TestGroupKeepsTheStampOfAnEntityThatItDoesNotAdvance(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		db, guard := prepare(t, database, rejectStale())
		tie := withContent("5", "deleted")
		judgeTogether(t, db, guard, "stock", 1, []*message.Message{withContent("5", "updated"), withContent("6", "no turn")})
		judgeTogether(t, db, guard, "stock", 1, []*message.Message{withContent("4", "late"), tie})
		judgeTogether(t, db, guard, "stock", 0, []*message.Message{withContent("7", "no turn")})
		assert.Equal(t, "invalid", judge(t, db, guard, tie, false))
	})
}

// Release 23 and the manual's SQL leave such rows.
func TestTieIsDroppedIfTheStampIsNotOfItsVersion(t *testing.T) {
	t.Parallel()
	db, guard := prepare(t, testdb.Create(t, testdb.SQLite), rejectStale())
	judge(t, db, guard, withContent("1", "placed"), false)
	for _, row := range []struct{ set, version string }{
		{"version = 2", "2"},
		{"version = 3, previous = NULL", "3"},
		{"version = 4, previous = 3", "4"},
		{"version = 0, previous = -1", "0"},
	} {
		testdb.Exec(t, db, "UPDATE entity_versions SET "+row.set)
		assert.Equal(t, "stale", judge(t, db, guard, withContent(row.version, "paid"), false), row.set)
	}
}
