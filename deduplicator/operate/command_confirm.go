package operate

import (
	"bufio"
	"errors"
	"fmt"
	"strings"
)

// sure returns whether something is to change. It asks about what can't be undone easily.
func (t *terminal) sure(action Action, what string) (bool, error) {
	if t.dryRun {
		return false, t.done(action, 0, 0, "nothing changed")
	}
	if strings.TrimSpace(t.as) == "" { // a container's user may have no name
		return false, fmt.Errorf("%w: %s needs your name; give it with --as or HELD_USER", errUsage, action)
	}
	if t.yes || action == Retry || action == Restore || action.changesHandler() {
		return true, nil
	}
	answer := ""
	if t.interactive { // or stdin is /dev/null
		t.print("%s %s? [y/N] ", action.capitalized(), what)
		answer, _ = bufio.NewReader(t.in).ReadString('\n')
	}
	if answer == "" {
		return false, fmt.Errorf("%w: there is no terminal to confirm: %s %s; add --yes", errUsage, action, what)
	}
	if answer = strings.ToLower(strings.TrimSpace(answer)); answer != "y" && answer != "yes" {
		return false, errors.New("nothing changed")
	}
	return true, nil
}

// done says what was done.
func (t *terminal) done(action Action, changed, left int, says string) error {
	if t.json {
		return t.object(map[string]any{"action": action, "changed": changed, "left_alone": left})
	}
	t.print("%s\n", strings.TrimRight(says, ". "))
	return nil
}
