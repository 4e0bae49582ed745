package operate

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
)

var findCommand = command{
	name: "find", section: inspect, arguments: arguments{usage: "KEY", add: addSearchTerm},
	summary:     "whether a key is processed, held, skipped or unknown; also takes a UUID or an entity",
	details:     "The exit code is 1 if it is unknown. Put -- before a key that starts with a hyphen.",
	flags:       []flagSpec{jsonFlag},
	noSelection: findTakesOne,
	run:         (*terminal).find,
}

const findTakesOne = "find takes one key, UUID or entity, and no other selection"

func addSearchTerm(o *options, term string) error {
	if o.Find != "" {
		return errors.New(findTakesOne)
	}
	o.Find = term
	return nil
}

// find prints the state of a key or UUID, or else the events of an entity. Finding nothing is an error.
func (t *terminal) find(ctx context.Context) error {
	if t.Find == "" {
		return fmt.Errorf("%w: %s", errUsage, findTakesOne)
	}
	matches, err := Find(ctx, t.store, t.Find)
	if err != nil {
		return err
	}
	if len(matches) == 0 {
		steps, err := Entity(ctx, t.store, t.Find)
		if err != nil {
			return err
		}
		for _, s := range steps {
			matches = append(matches, Match{Handler: s.Handler, Key: s.Key, State: s.State, At: s.At, ID: s.ID})
		}
	}
	if len(matches) == 0 {
		return fmt.Errorf("%q is unknown. %s", short(t.Find, 200), unknownKey)
	}
	if t.json {
		for _, m := range matches {
			err = errors.Join(err, t.object(m))
		}
		return err
	}
	t.table("HANDLER STATE SINCE ID KEY", func(row func(...any)) {
		for _, m := range matches {
			id := "-"
			if m.ID > 0 {
				id = strconv.FormatInt(m.ID, 10)
			}
			row(m.Handler, term(m.State), clock(m.At, t.now), id, m.Key)
		}
	})
	if slices.ContainsFunc(matches, func(m Match) bool { return m.State == stateProcessed }) {
		t.print("%s\n", processedKey)
	}
	return nil
}
