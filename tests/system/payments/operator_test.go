//go:build unix

package payments_test

import (
	"os/exec"
	"regexp"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
)

var (
	guideCommand = regexp.MustCompile(`(?m)^ +((?:held|poisoned) [^#\n]*)`)
	callKey      = regexp.MustCompile(`\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b`)
)

// command returns the guide's first shell command that contains marker.
func (s *shop) command(marker string) string {
	commands := guideCommand.FindAllStringSubmatch(manual.Read(s.T, root+"/docs/guides/effects.md"), -1)
	i := slices.IndexFunc(commands, func(match []string) bool { return strings.Contains(match[1], marker) })
	require.GreaterOrEqual(s, i, 0, "the guide has no command with %q", marker)
	return commands[i][1]
}

// shell runs a command in an operator's environment, and requires its success.
func (s *shop) shell(command string) string {
	s.Helper()
	currentService(s.T)
	cmd := exec.CommandContext(s.Context(), "sh", "-c", command)
	cmd.Env = []string{
		"PATH=" + binaries, "USER=operator", "HELD_DSN=" + s.dsn,
		"BROKER_URL=" + s.brokerURL, "POISONED_TOPIC=" + s.poisonTopic, "POISONED_GROUP=" + s.group,
	}
	output, err := cmd.CombinedOutput()
	require.NoError(s, err, "%s\n%s", command, output)
	return string(output)
}

// confirm runs a command for the call that a dead letter's error names.
func (s *shop) confirm(command string, letter *message.Message) {
	s.Helper()
	s.shell(strings.Replace(command, "KEY", s.keyOf(letter), 1) + " --yes")
}

func (s *shop) keyOf(letter *message.Message) string {
	require.Regexp(s, callKey, reasonOf(letter))
	return callKey.FindString(reasonOf(letter))
}

func (s *shop) unknownCalls() (keys []string) {
	return callKey.FindAllString(s.shell(s.command("held effects")), -1)
}

// repair follows the guide for each poisoned event, and returns those events. It knows only what an operator can see.
func (s *shop) repair() (repaired []string) {
	s.Helper()
	s.awaitDone(s.orders)
	unknown := s.unknownCalls()
	for event, letters := range s.deadLetters() {
		letter := letters[0]
		if s.instances[0].cmd.Path == currentService(s.T) { // A release's error names no command.
			require.Contains(s, reasonOf(letter), "held effects settle")
		}
		if strings.Contains(reasonOf(letter), "nobody knows whether it took place") {
			require.Contains(s, unknown, s.keyOf(letter))
		}
		s.confirm(s.askProvider(letter), letter)
		s.confirm(s.command("requeue"), letter)
		repaired = append(repaired, event)
	}
	s.Logf("repaired %d events by the guide's commands", len(repaired))
	s.needsRepair = nil
	s.awaitDone(s.orders)
	return repaired
}

// askProvider looks a dead letter's call up, and returns the command that records the answer.
func (s *shop) askProvider(letter *message.Message) (command string) {
	order := letter.Metadata.Get("order_id")
	isEmail := letter.Metadata.Get("event_id") == shipped+order
	switch charges := s.stripe.chargesOf(order); {
	case isEmail && slices.Contains(s.mail.emailsOf(order), "<"+s.keyOf(letter)+"@shop.example>"):
		return s.command("--result true")
	case !isEmail && len(charges) > 0:
		return strings.Replace(s.command("pi_123"), "pi_123", charges[0], 1)
	}
	return s.command("--not-happened")
}

// repairExpected is repair where each event that may be poisoned must be so.
func (s *shop) repairExpected() {
	s.Helper()
	want := s.needsRepair
	require.ElementsMatch(s, want, s.repair())
}
