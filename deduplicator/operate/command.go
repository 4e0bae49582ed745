package operate

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"os/user"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const usage = `held inspects and repairs held messages: those that were acknowledged and stored instead of processed.

Inspect
  held                     held messages and failed outputs, grouped by cause
  held list                the first held message of each entity (--limit N; 0 lists all)
  held show ID             one message with its error and attempts (--payload)
  held find KEY            whether a key is processed, held, skipped or unknown; also takes a UUID or an entity
  held export [ID…]        JSON lines with metadata and payload
  held follow              print changes until no selected message is held
  held doctor              diagnose why messages are not processed (--strict: fail on warnings too)

Repair
  held retry [ID…]         retry now; too_old, effect_unknown, conflict and crashing only by ID or --reason
  held skip [ID…]          never process them, and unblock their entities (--note)
  held drop [ID…]          free the sequence number for a corrected event (--note)
  held restore ID…         hold and retry a skipped or dropped message
  held erase ID…           skip, and delete payload and metadata permanently (--note)
  held settle ID           record an external effect as --happened --result JSON or --not-happened (--effect NAME)
  held retry|skip --output NUMBER    retry or discard an output that failed to publish

Control a handler on all instances (--handler NAME)
  held pause               stop processing its messages
  held resume              end the pause, or a rest that an error has asked for
  held reset-breaker       close its circuit breaker

Tools
  held serve               run the web console, read-only on 127.0.0.1:8080 (--listen HOST:PORT, --payload, --act)
  held schema              print the migration SQL (--from STEP, --dialect, --prefix, --retention, --partitions)

Select messages by ID or with --handler, --entity, --reason, --cause, --error TEXT, --before TIME, --skipped.
An ID is the number in held list. --cause takes the field cause of held --json. TIME is UTC, as in '2026-12-17 15:04'.
Commands other than the tools take --json. Those that change something take --dry-run, --yes and --as NAME.
`

// Command runs the command held: see "held help". It returns the exit code: 0 if it has done
// what it was told, 1 if not, 2 for a wrong command line or a question that nobody could answer,
// and 3 if doctor has found an error. It has the rights of the store's database user. What people
// do is recorded under --as, HELD_USER or the name of the system's user.
// For help and schema, store may be nil.
func Command(ctx context.Context, store *deduplicator.Store, args []string) int {
	t := terminal{store: store, in: os.Stdin, out: os.Stdout, err: os.Stderr}
	if info, err := os.Stdin.Stat(); err == nil {
		t.interactive = info.Mode()&os.ModeCharDevice != 0
	}
	return t.run(ctx, args)
}

// terminal is where a command runs.
type terminal struct {
	store       *deduplicator.Store
	in          io.Reader
	out, err    io.Writer
	interactive bool

	options
	serving serveOptions
	schema  schemaOptions
	now     time.Time
}

type options struct {
	Filter
	json, yes, dryRun, payload, happened, notHappened, strict bool
	limit                                                     int
	output                                                    int64
	note, as, result, effect                                  string
}

// errUsage is for what exits with 2.
var errUsage = errors.New("wrong command line")

// errFound is doctor's.
var errFound = errors.New("")

func (t *terminal) run(ctx context.Context, args []string) int {
	verb := ""
	if len(args) > 0 && !strings.HasPrefix(args[0], "-") {
		verb, args = args[0], args[1:]
	}
	verbs := map[string]func(context.Context) error{
		"": t.overview, "list": t.list, "show": t.show, "export": t.export, "follow": t.follow, "doctor": t.doctor, "settle": t.settle,
		"find": t.find, "serve": t.serve, "schema": t.printSchema,
		"help": func(context.Context) error { t.print(usage); return nil },
	}
	for _, action := range []Action{Retry, Skip, Drop, Restore, Erase} {
		verbs[string(action)] = func(ctx context.Context) error { return t.act(ctx, action) }
	}
	for _, action := range []Action{Pause, Resume, ResetBreaker} {
		verbs[string(action)] = func(ctx context.Context) error { return t.changeHandler(ctx, action) }
	}
	do, known := verbs[verb]
	err := t.parse(verb, args)
	if !known {
		err = fmt.Errorf("%w: there is no command %q; see held help", errUsage, verb)
	}
	needsStore := verb != "help" && verb != "schema"
	if err == nil && needsStore && t.store == nil {
		err = errors.New("only help and schema work without a store")
	}
	if err == nil && needsStore && verb != "doctor" { // which says itself what is wrong with the database
		t.now, err = t.store.Database().Now(ctx)
	}
	if err == nil {
		err = do(ctx)
	}
	switch {
	case err == nil, errors.Is(err, flag.ErrHelp):
		return 0
	case errors.Is(err, errFound):
		return 3
	}
	_, _ = fmt.Fprintln(t.err, "held: "+plain(err))
	if errors.Is(err, errUsage) {
		return 2
	}
	return 1
}

// parse reads options and ids in any order.
func (t *terminal) parse(verb string, args []string) error {
	flags := flag.NewFlagSet("held", flag.ContinueOnError)
	flags.SetOutput(io.Discard)
	for name, value := range map[string]*string{"handler": &t.Handler, "entity": &t.Entity, "reason": (*string)(&t.Reason), "cause": &t.Cause, "error": &t.Error} {
		flags.Func(name, "", func(s string) error {
			if *value = s; s == "" { // as a script's variable may be: all messages would match
				return errors.New("it is empty")
			}
			return nil
		})
	}
	flags.Func("before", "", func(s string) (err error) {
		for _, layout := range []string{time.RFC3339, time.DateTime, "2006-01-02 15:04", time.DateOnly} {
			if t.Before, err = time.Parse(layout, s); err == nil {
				return nil
			}
		}
		return fmt.Errorf("%q must be a time such as 2026-12-17 15:04 in UTC", s)
	})
	flags.BoolVar(&t.Skipped, "skipped", false, "")
	flags.BoolVar(&t.json, "json", false, "")
	flags.BoolVar(&t.yes, "yes", false, "")
	flags.BoolVar(&t.dryRun, "dry-run", false, "")
	flags.BoolVar(&t.payload, "payload", false, "")
	flags.BoolVar(&t.happened, "happened", false, "")
	flags.BoolVar(&t.notHappened, "not-happened", false, "")
	flags.BoolVar(&t.strict, "strict", false, "")
	flags.IntVar(&t.limit, "limit", -1, "")
	flags.Func("output", "", func(s string) (err error) {
		if t.output > 0 {
			return errors.New("give one output at a time")
		}
		t.output, err = outputNumber(s)
		return err
	})
	flags.StringVar(&t.note, "note", "", "")
	flags.StringVar(&t.result, "result", "", "")
	flags.StringVar(&t.effect, "effect", "", "")
	flags.StringVar(&t.as, "as", os.Getenv("HELD_USER"), "")
	switch verb {
	case "serve":
		t.serving.define(flags)
	case "schema":
		t.schema.define(flags, t.store)
	}
	for {
		if err := flags.Parse(args); errors.Is(err, flag.ErrHelp) {
			t.print(usage)
			return err
		} else if err != nil {
			return fmt.Errorf("%w: %w; see held help", errUsage, err)
		}
		if args = flags.Args(); len(args) == 0 || verb == "help" {
			break
		}
		if verb == "find" && t.Find == "" {
			t.Find, args = args[0], args[1:]
			continue
		}
		id, err := strconv.ParseInt(args[0], 10, 64)
		if err != nil {
			return fmt.Errorf("%w: %q is not a message id; %s", errUsage, args[0], argumentHint(verb))
		}
		t.IDs, args = append(t.IDs, id), args[1:]
	}
	if t.Reason != "" && !slices.ContainsFunc(reasons, func(r reason) bool { return r.Reason == t.Reason }) {
		return fmt.Errorf("%w: there is no reason %q; use one of %s", errUsage, t.Reason, reasonNames())
	}
	if current, err := user.Current(); t.as == "" && err == nil {
		t.as = current.Username
	}
	return nil
}

// argumentHint says what a command takes instead of an argument that is no message id.
func argumentHint(verb string) string {
	switch verb {
	case string(Pause), string(Resume), string(ResetBreaker):
		return "give --handler NAME"
	case "find":
		return "find takes one key, UUID or entity"
	case "", "schema", "serve", "doctor":
		return "see held help"
	}
	return "held find shows the id for a key, UUID or entity"
}

func reasonNames() string {
	names := make([]string, len(reasons))
	for i, r := range reasons {
		names[i] = string(r.Reason)
	}
	return strings.Join(names, ", ")
}

func (t *terminal) print(format string, args ...any) {
	_, _ = fmt.Fprintf(t.out, format, args...)
}

// object prints one line of JSON.
func (t *terminal) object(v any) error { return json.NewEncoder(t.out).Encode(v) }

// table prints rows in columns. One long name must not push the others apart.
func (t *terminal) table(head string, rows func(row func(cells ...any))) {
	w := tabwriter.NewWriter(t.out, 0, 0, 2, ' ', 0)
	_, _ = fmt.Fprintln(w, strings.ReplaceAll(strings.Join(strings.Fields(head), "\t"), "_", " "))
	rows(func(cells ...any) {
		for i, cell := range cells {
			limit := 50
			if i == len(cells)-1 {
				limit = 150
			}
			if i > 0 {
				_, _ = fmt.Fprint(w, "\t")
			}
			_, _ = fmt.Fprint(w, short(fmt.Sprint(cell), limit))
		}
		_, _ = fmt.Fprintln(w)
	})
	_ = w.Flush()
}

func (t *terminal) overview(ctx context.Context) error {
	if t.Filter.String() != "all" {
		return fmt.Errorf("%w: the overview takes no selection; use held list", errUsage)
	}
	causes, err := Causes(ctx, t.store)
	if err != nil {
		return err
	}
	if t.json {
		for _, c := range causes {
			err = errors.Join(err, t.object(c))
		}
		return err
	}
	instances, err := t.store.Instances(ctx)
	if err != nil {
		return err
	}
	refused, outputs, err := refusals(ctx, t.store, "")
	if err != nil {
		return err
	}
	paused, err := pauses(ctx, t.store)
	if err != nil {
		return err
	}
	all := total(causes, noLimit, "")
	t.print("%s%s. %s\n", all.headline(), andRefused(outputs), flow(aMinute(instances, "")))
	for _, h := range handlerRows(instances, nil, paused) {
		if notice := h.Notice(); notice != "" {
			t.print("%s\n", notice)
		}
	}
	if all.Held.N == 0 {
		t.outputs(refused)
		return nil
	}
	t.print("\n")
	causes, more := firstCauses(slices.DeleteFunc(causes, func(c Cause) bool { return c.Reason == deduplicator.Behind }))
	t.table("HANDLER REASON HELD SINCE NEXT_RETRY ERROR", func(row func(...any)) {
		for _, c := range causes {
			row(c.Handler, c.Reason, c.Held, clock(c.Since, t.now), next(c.Reason, c.NextTry, t.now), c.Error)
		}
	})
	if more > 0 {
		t.print("and %s: held list shows their messages\n", count(more, "more cause"))
	}
	t.outputs(refused)
	return nil
}

// outputs lists why some were refused.
func (t *terminal) outputs(refused []refusal) {
	if len(refused) == 0 {
		return
	}
	t.print("\nFailed outputs: held retry or skip --output NUMBER\n")
	refused, more := firstCauses(refused)
	t.table("HANDLER TOPIC FAILED FIRST_NUMBER NEXT_RETRY ERROR", func(row func(...any)) {
		for _, o := range refused {
			row(o.Handler, o.Topic, o.Count, o.Number, next(deduplicator.Failed, o.NextTry, t.now), o.Error)
		}
	})
	if more > 0 {
		t.print("and %s\n", count(more, "more cause"))
	}
}

func (t *terminal) list(ctx context.Context) error {
	if t.json {
		return each(ctx, t.store, t.Filter, max(t.limit, 0), func(m Message) error { return t.object(m) })
	}
	if t.limit < 0 {
		t.limit = 50
	}
	var all []Message
	if err := each(ctx, t.store, t.Filter, t.limit, func(m Message) error { all = append(all, m); return nil }); err != nil {
		return err
	}
	if len(all) == 0 {
		t.print("no message matches\n")
		return nil
	}
	t.table("ID HANDLER MESSAGE BLOCKS RETRIES SINCE NEXT_RETRY ERROR", func(row func(...any)) {
		for _, m := range all {
			try := next(m.Reason, m.NextTry, t.now)
			if m.Action != "" {
				try = "never"
			}
			row(m.ID, m.Handler, m.title(), m.Behind, m.Tried, clock(m.HeldAt, t.now), try, m.Error)
		}
	})
	if len(all) == t.limit {
		t.print("there may be more: --limit 0 lists all\n")
	}
	return nil
}

// one returns the only id of the command line.
func (t *terminal) one() (int64, error) {
	if len(t.IDs) != 1 {
		return 0, fmt.Errorf("%w: give one id of a message; held list shows them", errUsage)
	}
	return t.IDs[0], nil
}

func (t *terminal) show(ctx context.Context) error {
	id, err := t.one()
	if err != nil {
		return err
	}
	m, tries, content, err := Show(ctx, t.store, id)
	if err != nil {
		return err
	}
	if t.json {
		shown := struct {
			Message
			Tries []Try `json:"tries"`
			*Content
		}{Message: m, Tries: tries}
		if t.payload {
			shown.Content = &content
		}
		return t.object(shown)
	}
	t.print("%s, held by %s since %s (%s)\n", m.title(), line(m.Handler), clock(m.HeldAt, t.now), brief(t.now.Sub(m.HeldAt)))
	field := func(name, format string, args ...any) { t.print("%-9s %s\n", name, fmt.Sprintf(format, args...)) }
	if m.Action != "" {
		deeds, err := Deeds(ctx, t.store, 1, m.Action)
		if err != nil {
			return err
		}
		for _, d := range deeds {
			field(d.Action.past(), "%s by %s: %s", clock(d.At, t.now), line(d.Person), line(d.Note))
		}
	}
	field("reason", "%s", m.Reason)
	field("error", "%s", line(m.Error))
	if m.Action == "" {
		field("retry", "%s", next(m.Reason, m.NextTry, t.now))
		field("blocks", "%s", count(m.Behind, "later event"))
	}
	for i, try := range slices.Backward(tries) {
		if i == len(tries)-1 || try.Error != tries[i+1].Error {
			field("attempt", "%s on %s: %s", clock(try.At, t.now), line(try.Host), line(try.Error))
		}
	}
	field("topic", "%s", line(m.Topic))
	field("key", "%s", line(m.Key))
	field("uuid", "%s", line(m.UUID))
	if m.Reason == deduplicator.Unknown || m.Reason == deduplicator.Permanent {
		effects, err := Effects(ctx, t.store, m)
		if err != nil {
			return err
		}
		for _, e := range effects {
			field("effect", "%s, since %s: look for %s at the provider, then held settle %d", line(e.Name), clock(e.Started, t.now), line(e.Key), m.ID)
		}
	}
	if !t.payload {
		field("payload", "%s, shown with --payload", count(len(content.Payload), "byte"))
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(content.Metadata)) {
		field("metadata", "%s: %s", line(name), line(content.Metadata[name]))
	}
	t.print("\n%s\n", visible(string(content.Payload)))
	return nil
}

func (t *terminal) export(ctx context.Context) error {
	return export(ctx, t.store, t.Filter, max(t.limit, 0), t.object)
}

// export writes messages with their content.
func export(ctx context.Context, store *deduplicator.Store, f Filter, limit int, write func(any) error) error {
	f.behind = true // or those would be missing where somebody keeps the file
	return each(ctx, store, f, limit, func(m Message) error {
		_, content, err := readContent(ctx, store.Database(), f, &m)
		if errors.Is(err, ErrNotFound) { // it was done in between
			return nil
		}
		if err != nil {
			return err
		}
		return write(struct {
			Message
			Content
		}{m, content})
	})
}

// act plans something, asks if it can't be undone easily, and does it.
func (t *terminal) act(ctx context.Context, action Action) error {
	if action.needsNote() && t.note == "" {
		return fmt.Errorf("%w: %s needs --note, which says why", errUsage, action)
	}
	if t.limit >= 0 {
		return fmt.Errorf("%w: --limit is for list and export; %s would change all that match", errUsage, action)
	}
	if t.output > 0 {
		if t.Filter.String() != "all" {
			return fmt.Errorf("%w: an output is chosen by its number alone; give one output at a time", errUsage)
		}
		if action == Skip && !t.json {
			t.print("%s\n", neverSent)
		}
		if sure, err := t.sure(action, fmt.Sprint("output ", t.output)); !sure {
			return err
		}
		if err := ChangeOutput(ctx, t.store, action, t.output, t.as, t.note); err != nil {
			return err
		}
		return t.done(action, 1, 0, "done")
	}
	if (action == Restore || action == Erase) && len(t.IDs) == 0 {
		return fmt.Errorf("%w: %s needs ids", errUsage, action)
	}
	if action != Retry && t.Filter.String() == "all" { // as after a script's empty list of ids
		return fmt.Errorf("%w: %s needs ids, or --handler for all messages of a handler", errUsage, action)
	}
	t.capped = true
	plan, err := Preview(ctx, t.store, action, t.Filter)
	if errors.Is(err, ErrNotFound) && action != Restore {
		if m, _, _, _ := Show(ctx, t.store, t.IDs[0]); m.Action != "" {
			return fmt.Errorf("%w: message %d was skipped or dropped; held restore %[2]d holds it again", ErrRefused, m.ID)
		}
	}
	if err != nil {
		return err
	}
	if risk := plan.risk(); risk != "" {
		_, _ = fmt.Fprintln(t.err, risk)
	}
	if plan.Count == 0 {
		return t.done(action, 0, 0, "no message matches")
	}
	if action.needsNote() && plan.Count < len(t.IDs) { // nobody must think that the others are given up
		return fmt.Errorf("%w: only %d of these %s can be %s together; "+
			"the others are blocked by a message that stays, or are not held: handle them one id at a time",
			ErrRefused, plan.Count, count(len(t.IDs), "message"), action.past())
	}
	if !t.json {
		for _, m := range plan.Messages[:min(len(plan.Messages), 5)] {
			t.print("%s of %s: %s\n", short(m.title(), 50), line(m.Handler), short(m.Error, 150))
		}
		if plan.Count > 5 {
			t.print("%s in all\n", size(plan.Count))
		}
		t.print("%s\n", plan.consequence())
		if action.needsNote() && plan.Alike >= outage {
			t.print("%s are held for the same error: this looks like an outage rather than bad messages.\n", count(plan.Alike, "more message"))
		}
	}
	if sure, err := t.sure(action, size(plan.Count)); !sure {
		return err
	}
	changed, left, err := Do(ctx, t.store, plan, t.as, t.note)
	if err == nil && changed+left == 0 { // somebody else was faster
		return ErrNotFound
	}
	says := fmt.Sprintf("done: %s %s", thousands(changed), action.past())
	if err == nil && left > 0 {
		says += fmt.Sprintf(", %s in flight and unchanged", thousands(left)+verb(left, " is", " are"))
	}
	if err == nil && changed > 0 && !t.json {
		says += ". " + outcomes[plan.outcome(ctx, t.store)]
	}
	return errors.Join(err, t.done(action, changed, left, says))
}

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
		t.print("%s %s? [y/N] ", strings.ToUpper(string(action[:1]))+string(action[1:]), what)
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

// outage is how many messages with one cause are taken for one.
const outage = 10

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

// look is how often follow asks.
const look = 500 * time.Millisecond

// follow tells what becomes of the chosen messages until none is held, or ctx ends.
func (t *terminal) follow(ctx context.Context) error {
	var before map[int64]Message
	t.capped = !t.json
	db := t.store.Database()
	for {
		where, args := t.where(db.Dialect)
		all, err := list(ctx, db, t.Filter, where+" ORDER BY h.id LIMIT 10000", args...)
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		if t.now, err = db.Now(ctx); err != nil {
			return err
		}
		held := map[int64]Message{}
		tell := func(what string, m Message, more string) {
			if t.json {
				_ = t.object(struct {
					At   time.Time `json:"at"`
					What string    `json:"what"`
					Message
				}{t.now, what, m})
				return
			}
			t.print("%s  %-8s  %s  %s\n", t.now.Format(time.TimeOnly), what, m.title(), more)
		}
		for _, m := range all {
			held[m.ID] = m
			if old, known := before[m.ID]; before != nil && (!known || old.Tried != m.Tried) {
				tell("held", m, line(m.Error))
			}
		}
		for _, id := range slices.Sorted(maps.Keys(before)) {
			if _, still := held[id]; !still {
				m := before[id]
				tell("gone on", m, "after "+brief(t.now.Sub(m.HeldAt)))
			}
		}
		if before = held; len(held) == 0 {
			if !t.json {
				t.print("nothing is held\n")
			}
			return nil
		}
		if !sqldb.Pause(ctx, look) {
			return nil
		}
	}
}

func (t *terminal) doctor(ctx context.Context) error {
	found, failed := Findings(ctx, t.store), false
	bad := map[string]bool{}
	for _, f := range found {
		bad[f.Check] = true
		failed = failed || f.Level == Error || t.strict && f.Level == Warning
		if t.json {
			if err := t.object(f); err != nil {
				return err
			}
			continue
		}
		t.print("%-8s %-13s %s\n%22s → %s\n", strings.ReplaceAll(string(f.Level), "error", "ERROR"), f.Check, line(f.Says), "", line(f.Remedy))
	}
	if !t.json && !bad["database"] {
		good := []string{"database"}
		for _, check := range checks {
			if !bad[check.name] && (check.name != "cleaning" || t.store.Cleans()) { // the program held does not know the service's Retention
				good = append(good, check.name)
			}
		}
		t.print("%-8s %s\n", "ok", strings.Join(good, ", "))
	}
	if failed {
		return errFound
	}
	return nil
}
