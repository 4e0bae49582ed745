package changes_test

import (
	"database/sql"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
)

// firstSubmatch returns the first group of a regular expression, which must match.
func firstSubmatch(t *testing.T, text, pattern string) string {
	t.Helper()
	require.Regexp(t, pattern, text)
	return regexp.MustCompile(pattern).FindStringSubmatch(text)[1]
}

// changingSection returns the text under a heading of changing.md.
func changingSection(t *testing.T, heading string) string {
	return procedure.Section(t, "operations/changing.md", heading)
}

// failoverSection returns the text under a heading of failover.md.
func failoverSection(t *testing.T, heading string) string {
	return procedure.Section(t, "operations/failover.md", heading)
}

// lostMessagesSection returns the text under a heading of lost-messages.md.
func lostMessagesSection(t *testing.T, heading string) string {
	return procedure.Section(t, "operations/lost-messages.md", heading)
}

var topicName = regexp.MustCompile(`\b(orders|sales)\b`)

func (r *rig) withOwnTopics(text string) string {
	return topicName.ReplaceAllString(text, r.prefix+"$1")
}

func runScript(t *testing.T, db *sql.DB, script string) {
	for statement := range strings.SplitSeq(strings.TrimRight(script, "; \n"), ";") {
		testdb.Exec(t, db, statement)
	}
}

func sqlBlock(t *testing.T, text string) string {
	return firstSubmatch(t, text, "(?s)```sql\n(.*?)```")
}

func (r *rig) runSQL(text string) { runScript(r.T, r.db, r.withOwnTopics(sqlBlock(r.T, text))) }

// statementForDialect returns the statement that follows the comment with the name of the rig's database.
func (r *rig) statementForDialect(text string) string {
	if r.database.Driver.Dialect == sqldb.MySQL {
		return firstSubmatch(r.T, text, "-- MySQL and MariaDB\n([^;]*)")
	}
	return firstSubmatch(r.T, text, "-- PostgreSQL\n([^;]*)")
}

func buildOnce(command string) func() ([]byte, error) {
	return sync.OnceValues(func() ([]byte, error) {
		return exec.Command("go", "build", "-ldflags=-s -w", "-o", programs, baseline.Module+command).CombinedOutput()
	})
}

var buildPoisoned, buildHeld = buildOnce("/ordering/broker/poisoned"), buildOnce("/deduplicator/operate/held")

// runHeld runs the text's first command of that name, confirms it, and returns its output.
func (r *rig) runHeld(text, name string) string {
	r.Helper()
	output, err := buildHeld()
	require.NoError(r, err, "%s", output)
	args := strings.Fields(firstSubmatch(r.T, text, "held ("+name+" [^`#\n]*)"))
	if name == "retry" || name == "skip" {
		args = append(args, "--yes")
	}
	cmd := exec.CommandContext(r.Context(), filepath.Join(programs, "held"), args...)
	cmd.Env = []string{"HELD_DSN=" + r.database.DSN, "HELD_USER=ann"}
	output, err = cmd.CombinedOutput()
	require.NoError(r, err, "%s\n%s", cmd, output)
	return string(output)
}

// runPoisoned runs the text's first command of the program poisoned, confirms it, and returns its output.
func (r *rig) runPoisoned(text string) string {
	r.Helper()
	args := strings.Fields(r.withOwnTopics(firstSubmatch(r.T, text, "poisoned ((?:list|requeue|discard)\\b[^`#\n]*)")))
	if _, isKafka := r.server.(kafka); isKafka && args[0] == "requeue" {
		args = append(args, "--all-groups")
	}
	output, err := r.tryPoisoned("stock", args...)
	require.NoError(r, err, "poisoned %s\n%s", args, output)
	return output
}

// tryPoisoned runs the command on a service's poison queue, and confirms it.
func (r *rig) tryPoisoned(service string, args ...string) (string, error) {
	output, err := buildPoisoned()
	require.NoError(r, err, "%s", output)
	if args[0] != "list" {
		args = append(args, "--yes")
	}
	cmd := exec.CommandContext(r.Context(), filepath.Join(programs, "poisoned"), args...)
	cmd.Env = []string{"BROKER_URL=" + r.url, "POISONED_TOPIC=" + r.poisonTopicOf(service)}
	if !slices.Contains(args, "--queue") {
		cmd.Env = append(cmd.Env, "POISONED_GROUP="+r.prefix+service)
	}
	output, err = cmd.CombinedOutput()
	return string(output), err
}

func (r *rig) poisonTopicOf(service string) string { return r.prefix + "orders." + service + ".poison" }

func (r *rig) requeueAll() { r.runPoisoned("poisoned requeue --all") }

// heldRename runs the printed commands for two names, and returns their exit codes.
func (r *rig) heldRename(from, to string) (codes []int) {
	text := strings.NewReplacer("billing", from, "payments", to).Replace(changingSection(r.T, "Renaming a handler"))
	for _, command := range regexp.MustCompile(`(?m)^ +held ([^#\n]*)`).FindAllStringSubmatch(text, -1) {
		codes = append(codes, operate.Command(r.Context(), r.store, strings.Fields(command[1]+" --yes --as ann")))
	}
	return codes
}

// copyingSQL returns the section's block that begins with a comment.
func copyingSQL(t *testing.T, heading, comment, from, to string) string {
	block := firstSubmatch(t, changingSection(t, heading), "(?s)-- "+comment+"\n(.*?)```")
	return strings.NewReplacer("OLD", from, "NEW", to).Replace(block)
}

func copyScript(t *testing.T, dialect sqldb.Dialect, from, to string) string {
	if dialect == sqldb.MySQL {
		return copyingSQL(t, "Copying keys and versions", "MySQL and MariaDB", from, to)
	}
	return copyingSQL(t, "Copying keys and versions", "PostgreSQL and SQLite", from, to)
}

func (r *rig) unfinishedCalls(name string) []string {
	return column(r.T, r.db, copyingSQL(r.T, "Unfinished ledger calls", "unfinished calls", name, ""))
}

func (r *rig) copyKeysAndVersions(from, to string) {
	if r.tables == allTables {
		require.Empty(r, r.unfinishedCalls(from))
	}
	runScript(r.T, r.db, copyScript(r.T, r.database.Driver.Dialect, from, to))
	if r.release.hasPlugin {
		commands := firstSubmatch(r.T, changingSection(r.T, "Under the plugin"), "(?s)```sh\n(.*?)```")
		text := strings.ReplaceAll(commands, "OLD", from)
		for _, name := range []string{"list", "outputs", "scheduled"} {
			require.NotContains(r, r.runHeld(text, name), from)
		}
	}
}

// listedHandler matches the column HANDLER of a dead letter in poisoned list.
var listedHandler = regexp.MustCompile(`(?m)^(?:\S+ +){5}(\S+) .*a bug`)

// catchUp requeues or retries the failed messages that the printed commands show, so the running release must be able to
// process them.
func (r *rig) catchUp() {
	r.Helper()
	r.awaitNone("backlog", r.backlog)
	for _, h := range r.release.handlers {
		text := strings.ReplaceAll(changingSection(r.T, "Catching up"), "billing", h.name)
		if r.release.hasPlugin {
			if strings.Contains(r.runHeld(text, "list"), "a bug") {
				r.runHeld(text, "retry")
			}
			continue
		}
		names := map[string]bool{}
		for _, row := range listedHandler.FindAllStringSubmatch(r.runPoisoned(text), -1) {
			names[row[1]] = true
		}
		for name := range names {
			r.runPoisoned(strings.Replace(firstSubmatch(r.T, text, "`(poisoned requeue .*?)`"), h.name, name, 1))
		}
	}
	r.awaitEffects()
}

// drain calls catchUp for the second step. The test's own producer is paused while it sends nothing.
func (r *rig) drain(catchUp func()) {
	r.Helper()
	procedure.DrainTopic.Follow(r.T,
		// Pause the producers.
		func(string) {
			if next := r.release; r.tables == allTables {
				next.pausesOutbox = true
				r.roll(next, nil)
			}
		},
		// Catch up.
		func(string) { catchUp() },
		// Stop all instances, and check again.
		func(string) { r.stopOnceAllIsAcked() },
	)
}
