package accounting_test

import (
	"cmp"
	"os/exec"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/baseline"
)

// What the manual's poison topic adds to the name of the topic, now and up to the release 31e430e.
const (
	poisonSuffix    = ".stock.poison"
	oldPoisonSuffix = ".poison"
)

// requeue empties a poison topic with the command poisoned, as docs/operations/poison-queue.md says. Dead letters that
// do not name their consumer group need a target.
func (t *trial) requeue(poisonTopic string, needsTarget bool) {
	group := cmp.Or(t.clients.group, t.topic)
	source, target := []string{"--group", group}, []string{"--to-group", group}
	if t.clients.isUnsharded {
		source, target = []string{"--queue", poisonTopic + "_stock"}, []string{"--to-queue", t.topic + "_stock"}
	}
	command := exec.CommandContext(t.Context(), "go", "run", baseline.Module+"/ordering/broker/poisoned",
		"requeue", "--topic", poisonTopic, "--all", "--yes")
	command.Args = append(command.Args, source...)
	if needsTarget {
		command.Args = append(command.Args, target...)
	}
	command.Env = append(command.Environ(), "BROKER_URL="+t.broker.url)
	out, err := command.CombinedOutput()
	require.NoError(t, err, "%s\n%s", command, out)
	t.keep("poisoned", string(out))
}
