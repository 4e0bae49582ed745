package legacy_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

var write = regexp.MustCompile(`^(CREATE|ALTER|DROP|INSERT|UPDATE|DELETE)`)

// onWrite calls do after each statement that changes something.
func onWrite(do func(query string)) sqlhook.Hook {
	return func(_ context.Context, e sqlhook.Event) error {
		if e.Step == sqlhook.StatementDone && write.MatchString(e.Query) && !strings.HasSuffix(e.Query, "WHERE 1 = 0") {
			do(e.Query)
		}
		return nil
	}
}

type importSettings struct {
	Driver, DSN string
	Passed      []string // the points at which earlier processes were killed
}

const (
	finished    = "finished"
	secondBatch = "in the second batch"
)

// importUntilKilled hangs after the first write of the import at which no process has been killed yet.
func importUntilKilled(encoded []byte, report func(string)) error {
	var settings importSettings
	if err := json.Unmarshal(encoded, &settings); err != nil {
		return err
	}
	db, err := sql.Open(settings.Driver, settings.DSN)
	if err != nil {
		return err
	}
	counts := map[string]int{}
	hook := onWrite(func(point string) {
		counts[point]++
		if counts[point] > 1005 {
			point = secondBatch
		}
		if !strings.HasPrefix(point, "CREATE") && !slices.Contains(settings.Passed, point) {
			report(point)
			select {}
		}
	})
	_, err = deduplicator.Open(context.Background(), sql.OpenDB(sqlhook.Wrap(sqlhook.Borrow(db), hook)))
	if err == nil {
		report(finished)
	}
	return err
}

func TestImportIsKilledAfterEachStatement(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T, database *testdb.Database) {
		old := writeOldData(t, database, 1010)
		settings := importSettings{Driver: database.Driver.Name, DSN: database.DSN}
		for !slices.Contains(settings.Passed, finished) {
			process := child.Spawn(t, settings)
			process.Await("a write", func(string) bool { return true })
			process.Kill()
			point := process.Lines()[0]
			if point == secondBatch {
				testdb.Want(t, old.db, 10, "SELECT COUNT(*) FROM produced_messages")
			}
			settings.Passed = append(settings.Passed, point)
		}
		require.Contains(t, settings.Passed, secondBatch)
		t.Logf("killed at %d points", len(settings.Passed)-1)
		wantServiceContinues(t, old)
	})
}
