package operate

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
)

var settleCommand = command{
	name: "settle", section: repair, arguments: messageIDs("ID"),
	summary: "record whether an external effect has happened",
	details: "Check with the provider first. held show prints the effect's idempotency key.",
	flags: append([]flagSpec{
		boolFlag("happened", "the handler continues after the effect", func(o *options) *bool { return &o.happened }),
		textFlag("result", "JSON", "with --happened: what the handler's call returns, or null",
			func(o *options) *string { return &o.result }),
		boolFlag("not-happened", "the handler performs the effect", func(o *options) *bool { return &o.notHappened }),
		textFlag("effect", "NAME", "the effect, if several are unknown", func(o *options) *string { return &o.effect }),
	}, changeFlags(Settle)...),
	changes: unlessDryRun,
	run:     (*terminal).settle,
}

func (t *terminal) settle(ctx context.Context) error {
	id, err := t.one()
	if err != nil {
		return err
	}
	if t.happened == t.notHappened {
		return fmt.Errorf("%w: settle needs --happened or --not-happened", errUsage)
	}
	m, _, _, err := Show(ctx, t.store, id)
	if err != nil {
		return err
	}
	effects, err := Effects(ctx, t.store, m)
	if err != nil {
		return err
	}
	effects = slices.DeleteFunc(effects, func(e Effect) bool { return t.effect != "" && e.Name != t.effect })
	if len(effects) != 1 {
		return fmt.Errorf("%w: message %d has %s; if there are several, choose one with --effect", ErrRefused, id, count(len(effects), "unknown effect"))
	}
	what, then := "happened", "continues after it"
	if t.notHappened {
		what, then = "did not happen", "performs it now"
	}
	effect := "effect " + line(effects[0].Name)
	if !t.json {
		t.print("%s, %s: it %s. %s %s.\n", m.who(), effect, what, line(m.Handler), then)
	}
	if sure, err := t.sure(Settle, effect); !sure {
		return err
	}
	if err := SettleEffect(ctx, t.store, id, effects[0].Key, t.happened, json.RawMessage(t.result), t.as, t.note); err != nil {
		return err
	}
	return t.done(Settle, 1, 0, "done: 1 settled")
}
