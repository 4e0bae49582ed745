package accounting_test

import (
	"cmp"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// poisonSuffix is what the manual's poison topic adds to the name of the topic.
const poisonSuffix = ".stock.poison"

// buildPoisoned returns the path of the command, which all tests share.
var buildPoisoned func() (string, error)

func TestMain(m *testing.M) {
	dir, err := os.MkdirTemp("", "accounting")
	if err != nil {
		log.Fatal(err)
	}
	defer func() { _ = os.RemoveAll(dir) }()
	buildPoisoned = sync.OnceValues(func() (string, error) {
		build := exec.Command("go", "build", "-ldflags=-s", "-o", dir, baseline.Module+"/ordering/broker/poisoned")
		if out, err := build.CombinedOutput(); err != nil {
			return "", fmt.Errorf("%s: %w\n%s", build, err, out)
		}
		return filepath.Join(dir, "poisoned"), nil
	})
	m.Run()
}

// requeue empties a poison topic with the command poisoned, as docs/operations/poison-queue.md says. Dead letters that
// do not name their consumer group need a target.
func (t *trial) requeue(poisonTopic string, needsTarget bool) {
	group := cmp.Or(t.clients.group, t.topic+t.clients.groupSuffix)
	source, target := []string{"--group", group}, []string{"--to-group", group}
	if t.clients.isUnsharded {
		source, target = []string{"--queue", poisonTopic + "_stock"}, []string{"--to-queue", t.topic + "_stock"}
	}
	args := append([]string{"requeue", "--topic", poisonTopic, "--all", "--yes"}, source...)
	if needsTarget {
		args = append(args, target...)
	}
	if t.protection.rule == anyOrder { // No stale rejection has checked its dead letters.
		args = append(args, "--any-order")
	}
	out, err := t.poisoned(args...)
	if err != nil && t.hasLeftOnlyAnUnreadableEvent(out) {
		// If such an event is the first of its process, the handler has not yet shown that it has stale rejection.
		out, err = t.poisoned(append(args, "--any-order")...)
	}
	require.NoError(t, err, "poisoned %v\n%s", args, out)
	t.keep("poisoned", out)
}

func (t *trial) poisoned(args ...string) (output string, err error) {
	command := exec.CommandContext(t.Context(), must(buildPoisoned())(t), args...)
	command.Env = append(command.Environ(), "BROKER_URL="+t.broker.url)
	out, err := command.CombinedOutput()
	return string(out), err
}

func (t *trial) hasLeftOnlyAnUnreadableEvent(output string) bool {
	return strings.Contains(output, "left 1 dead letter ") && slices.ContainsFunc(t.traffic, func(e event) bool {
		return e.fault == unreadable && strings.Contains(output, fmt.Sprintf(`(UUID "uuid-%d") stays`, e.id))
	})
}
