package operate

import (
	"flag"
	"fmt"
	"io"
	"os"
	"os/user"
	"strings"
)

// foreignInput is the part of a command line that belongs to other commands.
type foreignInput struct {
	values options
	flags  []string // their names
}

// parse reads flags and arguments, in any order, into the terminal's options. It returns [flag.ErrHelp] for --help.
func (t *terminal) parse(c command, args []string) error {
	t.as = os.Getenv("HELD_USER")
	if c.defaults != nil {
		c.defaults(t)
	}
	var foreign foreignInput
	flags := t.flagSet(c, &foreign)
	for {
		err := flags.Parse(args)
		if err != nil {
			return fmt.Errorf("%w: %w; see %s", errUsage, err, c.helpLine())
		}
		if flags.NArg() == 0 {
			break
		}
		if err := t.addArgument(c, flags.Arg(0), &foreign); err != nil {
			return fmt.Errorf("%w: %w", errUsage, err)
		}
		args = flags.Args()[1:]
	}
	if current, err := user.Current(); t.as == "" && err == nil {
		t.as = current.Username
	}
	return t.checkForeign(c, foreign)
}

// flagSet defines the flags of all commands, because released command lines may have any of them. Those of other
// commands are parsed into foreign, so that they have no effect.
func (t *terminal) flagSet(c command, foreign *foreignInput) *flag.FlagSet {
	flags := flag.NewFlagSet("held", flag.ContinueOnError)
	flags.SetOutput(io.Discard)
	define := func(f flagSpec, set func(string) error) {
		switch {
		case flags.Lookup(f.name) != nil:
		case f.value == "":
			flags.BoolFunc(f.name, "", set)
		default:
			flags.Func(f.name, "", set)
		}
	}
	for _, f := range c.flags {
		define(f, func(value string) error { return f.set(&t.options, value) })
	}
	for _, other := range commands() {
		for _, f := range other.flags {
			define(f, func(value string) error {
				foreign.flags = append(foreign.flags, f.name)
				return f.set(&foreign.values, value)
			})
		}
	}
	return flags
}

func (t *terminal) addArgument(c command, argument string, foreign *foreignInput) error {
	if c.arguments.add != nil {
		return c.arguments.add(&t.options, argument)
	}
	if messageIDs("").add(&foreign.values, argument) != nil {
		return fmt.Errorf("%q is unexpected; see %s", argument, c.helpLine())
	}
	return nil
}

// checkForeign refuses input for other commands if data would change: the operator may have meant it as a selection.
// Otherwise it warns.
func (t *terminal) checkForeign(c command, foreign foreignInput) error {
	if c.noSelection != "" && foreign.values.Filter.String() != "all" {
		return fmt.Errorf("%w: %s", errUsage, c.noSelection)
	}
	var problems []string
	for _, name := range foreign.flags {
		problems = append(problems, fmt.Sprintf("--%s is a flag of %s", name, commandsWithFlag(name)))
	}
	for _, id := range foreign.values.IDs {
		problems = append(problems, fmt.Sprintf("%d is an argument of other commands", id))
	}
	for _, problem := range problems {
		if c.changes != nil && c.changes(&t.options) {
			return fmt.Errorf("%w: %s; %s would ignore it and apply to all that match; see %s",
				errUsage, problem, c.name, c.helpLine())
		}
		if t.dryRun {
			t.warn(fmt.Sprintf("%s, and is ignored; without --dry-run, %s refuses it", problem, c.name))
			continue
		}
		t.warn(fmt.Sprintf("%s, and is ignored by %s", problem, c.title()))
	}
	return nil
}

// commandsWithFlag names the first few commands that have a flag.
func commandsWithFlag(name string) string {
	const named = 3
	var names []string
	for _, c := range commands() {
		if c.name != "" && c.hasFlag(name) {
			names = append(names, c.name)
		}
	}
	if len(names) > named {
		names = append(names[:named], "others")
	}
	if last := len(names) - 1; last > 0 {
		return strings.Join(names[:last], ", ") + " and " + names[last]
	}
	return strings.Join(names, "")
}
