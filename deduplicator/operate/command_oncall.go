package operate

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

// changeHandler is pause, resume and reset-breaker.
func (t *terminal) changeHandler(ctx context.Context, action Action) error {
	if t.Handler == "" || t.String() != t.Handler || t.Skipped || t.output > 0 {
		return fmt.Errorf("%w: %s applies to a whole handler; give --handler NAME and no other selection", errUsage, action)
	}
	if !t.yes {
		err := checkHandlerName(ctx, t.store, t.Handler)
		if errors.Is(err, ErrRefused) {
			return fmt.Errorf("%w; add --yes if the name is right", err)
		}
		if err != nil {
			return err
		}
	}
	if action == Resume && t.store.SchemaStep() >= core.ControlsStep {
		paused, err := pauses(ctx, t.store)
		if err != nil {
			return err
		}
		if !isPaused(paused, t.Handler) {
			return t.done(action, 0, 0, line(t.Handler)+" is not paused; nothing changed")
		}
	}
	if !t.json {
		t.print("%s\n", Plan{Action: action}.consequence())
	}
	if sure, err := t.sure(action, line(t.Handler)); !sure {
		return err
	}
	if err := ChangeHandler(ctx, t.store, action, t.Handler, t.as, t.note); err != nil {
		return err
	}
	return t.done(action, 1, 0, "done: "+action.past()+" "+line(t.Handler))
}

// find prints the state of a key or UUID, or else the events of an entity. Finding nothing is an error.
func (t *terminal) find(ctx context.Context) error {
	if t.Find == "" || t.String() != t.Find {
		return fmt.Errorf("%w: find takes one key, UUID or entity, and no other selection", errUsage)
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
			row(m.Handler, m.State, clock(m.At, t.now), id, m.Key)
		}
	})
	if slices.ContainsFunc(matches, func(m Match) bool { return m.State == stateProcessed }) {
		t.print("%s\n", processedKey)
	}
	return nil
}
