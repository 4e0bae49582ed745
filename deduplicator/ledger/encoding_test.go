package ledger_test

import (
	"fmt"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// inLatin1 returns a kit on a database that lacks most characters, such as "€" and "…".
func inLatin1(t *testing.T) *kit {
	t.Parallel()
	database := testdb.Create(t, testdb.PGX)
	admin := database.Open(t)
	testdb.Exec(t, admin, "CREATE DATABASE "+database.Name+" ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
	t.Cleanup(func() {
		_, err := admin.Exec("DROP DATABASE " + database.Name + " WITH (FORCE)")
		noError(t, err)
	})
	latin1 := database.With(t, "search_path", "public").With(t, "client_encoding", "UTF8")
	dsn := must(url.Parse(latin1.DSN))(t)
	dsn.Path = database.Name
	latin1.DSN = dsn.String()
	return newKit(t, latin1, ledger.Lease)
}

func TestTextOutsideTheDatabaseEncodingIsRecordedWithEscapes(t *testing.T) {
	k := inLatin1(t)
	for message, c := range map[string]struct {
		failure        error
		verdict, state string
		stored         string
	}{
		"fits":    {fmt.Errorf("%w: für heute", ledger.ErrNotDone), "not done", "planned", "für heute"},
		"euro":    {fmt.Errorf("%w: over 5 €", ledger.ErrNotDone), "not done", "planned", `over 5 \u20ac`},
		"cut":     {fmt.Errorf("%w: %s", ledger.ErrNotDone, strings.Repeat("x", 2000)), "not done", "planned", `xx\u2026`},
		"refused": {middleware.Permanent(fmt.Errorf("%w in Łódź", errProvider)), "failed", "failed", `\u0141`},
		"unknown": {fmt.Errorf("%w: \x00", errProvider), "needs a person", "unknown", `\ufffd`},
	} {
		_, _, err := k.do(message, emailed, 0, c.failure)
		equal(t, message, []string{verdict(err), k.state(message)}, []string{c.verdict, c.state})
		var stored string
		noError(t, k.db.QueryRow("SELECT error FROM external_effects WHERE message_key = $1", message).Scan(&stored))
		require.Contains(t, stored, c.stored)
	}

	for _, wantsCall := range []bool{true, false} {
		called, result, err := k.do("parcel", emailed.Part("Łódź"), 7, nil)
		require.NoError(t, err)
		require.Equal(t, wantsCall, called)
		require.Equal(t, 7, result)
	}
}
