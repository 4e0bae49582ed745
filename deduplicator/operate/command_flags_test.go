package operate_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
)

// The operator may take such a flag for a selection, and would then change more than intended.
func TestFlagOfAnotherCommandIsRefusedWhereDataWouldChange(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.hold("a", 1, deduplicator.Permanent)
	for line, remedy := range map[string]string{
		"skip --handler stock --effect charge --note why --yes": "--effect is a flag of settle",
		"retry --effect charge":                                 "held help retry",
		"retry --strict":                                        "--strict is a flag of doctor",
		"erase 1 --payload --note why --yes":                    "--payload is a flag of show, correct and serve",
		"drop 1 --output 3 --note why --yes":                    "--output is a flag of retry and skip",
		"settle 1 --not-happened --handler billing --yes":       "held help settle",
		"pause --handler stock --limit 1 --yes":                 "held help pause",
		"pause --handler stock --entity a --yes":                "give --handler NAME and no other selection",
		"serve --act --handler stock --listen 127.0.0.1:0":      "held help serve",
	} {
		r.held(append(strings.Fields(line), "--as", "ann")...).wantExit(exitUsage, remedy)
	}
	r.want(0, "SELECT COUNT(*) FROM actions")
}

func TestFlagOfAnotherCommandIsIgnoredWithAWarningElsewhere(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.hold("a", 1, deduplicator.Permanent)
	for line, result := range map[string]string{
		"list --effect charge":                   "stock",
		"list --yes --dry-run --as ann":          "stock",
		"show 1 --handler billing":               "held by stock",
		"export --payload":                       `"payload"`,
		"--strict":                               "1 message is held",
		"find a-1 --limit 3":                     "held",
		"schema --dialect sqlite --json":         "CREATE TABLE",
		"skip 1 --note why --effect x --dry-run": "nothing changed",
	} {
		if out := r.held(strings.Fields(line)...).wantSuccess(result); !strings.Contains(out, "is ignored") {
			t.Errorf("held %s gives no warning:\n%s", line, out)
		}
	}

	var stdout, stderr strings.Builder
	operate.RunSplit(t.Context(), r.store, &stdout, &stderr, "list", "--json", "--strict")
	if !json.Valid([]byte(stdout.String())) || !strings.Contains(stderr.String(), "--strict") {
		t.Errorf("the warning belongs on stderr; stdout is %q and stderr %q", &stdout, &stderr)
	}
}

func TestOwnFlagsGiveNoWarning(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.hold("a", 1, deduplicator.Permanent)
	const selection = " --handler stock --entity b --reason failed --cause c --error e --before 2020-01-01"
	const change = " --note why --as ann --yes --dry-run --json"
	for _, line := range []string{
		"--json", "list --skipped --limit 1 --json" + selection, "export --skipped --limit 1 --json" + selection,
		"follow --json" + selection, "show 1 --payload --json", "find a-1 --json",
		"retry" + selection + change, "skip" + selection + change, "drop" + selection + change, "erase 1" + change,
		"retry --output 1" + change, "pause --handler stock" + change, "reset-breaker --handler stock" + change,
	} {
		if out := r.held(strings.Fields(line)...).wantSuccess(); strings.Contains(out, "is ignored") {
			t.Errorf("held %s warns:\n%s", line, out)
		}
	}
}

func TestEachCommandHasItsOwnHelp(t *testing.T) {
	t.Parallel()
	_, all := operate.Run(t.Context(), nil, "", "help")
	for name, flags := range operate.CommandFlags() {
		if name == "" || name == "help" {
			continue
		}
		if !strings.Contains(all, "held "+name) {
			t.Errorf("held help lacks %s", name)
		}
		words := strings.Fields(name)
		code, help := operate.Run(t.Context(), nil, "", append([]string{"help"}, words...)...)
		_, viaFlag := operate.Run(t.Context(), nil, "", append(words, "--help")...)
		if code != 0 || help != viaFlag || !strings.HasPrefix(help, "Usage: held "+name) {
			t.Errorf("exit code %d for the help of %s:\n%s\nand with --help:\n%s", code, name, help, viaFlag)
		}
		if listed := strings.Count(help, "\n  --"); listed != len(flags) {
			t.Errorf("%s has the flags %v, but its help lists %d:\n%s", name, flags, listed, help)
		}
	}
}

func TestUsageErrorsNameTheRemedyAndPrintNoHelp(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	for args, remedy := range map[string]string{
		"pause stock":            "give --handler NAME",
		"retry b1":               "held find shows the id",
		"find a b":               "find takes one",
		"list --reason faild":    "failed, ",
		"list --all":             "see held help",
		"schema --retention 30d": "720h",
	} {
		if out := r.held(strings.Fields(args)...).wantExit(exitUsage, remedy); strings.Count(out, "\n") > 1 {
			t.Errorf("held %s prints more than its error:\n%s", args, out)
		}
	}
	r.held("help", "no-such-command").wantSuccess("held doctor")
	r.held("--help").wantSuccess("held doctor")
}

func TestErrorTextWithoutQuotesIsPointedOut(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.held("list", "--error", "unknown", "currency").wantExit(exitUsage, "in quotes")
	r.held("list", "--error", "status", "503").wantSuccess("in quotes")
	for _, line := range [][]string{{"list", "--error", "status 503"}, {"list", "7", "--error", "503", "--json", "8"}} {
		if out := r.held(line...).wantSuccess(); strings.Contains(out, "in quotes") {
			t.Errorf("held %q warns:\n%s", line, out)
		}
	}
}
