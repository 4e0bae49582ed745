package operate

import (
	"context"
	"strings"
	"unicode/utf8"
)

// helpCommand is a function because a variable could not refer to the table that contains it.
func helpCommand() command {
	return command{
		name: "help", section: tools, summary: "the flags of a command",
		arguments: arguments{usage: "COMMAND", add: func(o *options, word string) error {
			o.helpOn = append(o.helpOn, word)
			return nil
		}},
		needs: nothing,
		run: func(t *terminal, _ context.Context) error {
			c, _, _ := lookUpCommand(t.helpOn) // For an unknown name, the list of commands is the best answer.
			t.printHelp(c)
			return nil
		},
	}
}

const (
	helpIntroduction = "held inspects and repairs held messages: those that were acknowledged and stored instead of processed.\n"
	helpConclusion   = `
Select messages by ID or with --handler, --entity, --reason, --cause, --error TEXT, --before TIME, --skipped.
An ID is the number in held list. Commands other than the tools take --json.
Those that change something take --note, --as, --yes and --dry-run.
`
)

// helpLine is the command line that prints the command's help.
func (c command) helpLine() string { return strings.TrimSpace("held help " + c.name) }

func (c command) synopsis() string { return line("held " + c.name + " " + c.arguments.usage) }

// printHelp prints a command's flags. For the overview it lists all commands.
func (t *terminal) printHelp(c command) {
	if c.name == "" {
		t.printCommands()
		return
	}
	t.print("Usage: %s [flags]\n  %s\n", c.synopsis(), c.summary)
	if c.details != "" {
		t.print("\n%s\n", c.details)
	}
	if len(c.flags) > 0 {
		t.print("\nFlags\n")
	}
	for _, f := range c.flags {
		t.print("  %-22s %s\n", "--"+f.name+" "+f.value, f.help)
	}
}

func (t *terminal) printCommands() {
	t.print(helpIntroduction)
	all, width := commands(), 0
	for _, c := range all {
		width = max(width, utf8.RuneCountInString(c.synopsis()))
	}
	for i, c := range all {
		if i == 0 || c.section != all[i-1].section {
			t.print("\n%s\n", c.section)
		}
		t.print("  %-*s  %s\n", width, c.synopsis(), c.summary)
	}
	t.print(helpConclusion)
}
