package operate

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// dueMessage is a held message or an output that an action has made due.
type dueMessage struct {
	id       int64
	handler  string
	attempts int // before it has run again
}

// outcome is what an action has done, and what has then become of the messages that it has made due.
type outcome struct {
	action            Action
	isOutput          bool
	changed, released int
	gone, failed      int
	unwatched         int   // due messages beyond those that were polled
	delay             delay // why the others have not run
}

type delay int

const (
	stillRunning delay = iota
	handlerPaused
	handlerAbsent
)

// The outcome of an action is polled for about two seconds.
const (
	outcomePolls    = 10
	outcomeInterval = 200 * time.Millisecond
)

// outcome is the result as far as it is known without waiting.
func (r result) outcome(action Action) outcome {
	return outcome{action: action, isOutput: r.isOutput, changed: r.changed, released: r.released}
}

// awaitOutcome waits a moment for the due messages to run. After an error, they count as still running.
func (r result) awaitOutcome(ctx context.Context, store *core.Store, action Action) outcome {
	o, db, due := r.outcome(action), store.Database(), r.due[:min(len(r.due), overviewLimit)]
	if len(due) == 0 {
		return o
	}
	paused, _ := pauses(ctx, db)
	if !r.isOutput && slices.ContainsFunc(due, func(m dueMessage) bool { return isPaused(paused, m.handler) }) {
		o.delay = handlerPaused
		return o
	}
	o.unwatched = o.due() - len(due)
	for range outcomePolls {
		if !async.Pause(ctx, outcomeInterval) {
			return o
		}
		attempts, err := r.table().attempts(ctx, db, due)
		if err != nil {
			return o
		}
		o.gone, o.failed = len(due)-len(attempts), 0
		for _, m := range due {
			if attempts[m.id] > m.attempts {
				o.failed++
			}
		}
		if o.gone+o.failed == len(due) {
			return o
		}
	}
	instances, err := store.Instances(ctx)
	isAbsent := func(m dueMessage) bool {
		return !slices.ContainsFunc(instances, func(i core.Instance) bool { return i.Alive() && i.Handler == m.handler })
	}
	if err == nil && slices.ContainsFunc(due, isAbsent) {
		o.delay = handlerAbsent
	}
	return o
}

func (r result) table() queueTable {
	if r.isOutput {
		return outputQueues
	}
	return heldQueues
}

// attempts returns, by id, the attempts of those messages that are still in the table.
func (t queueTable) attempts(ctx context.Context, db *sqldb.Database, messages []dueMessage) (map[int64]int, error) {
	ids := make([]int64, len(messages))
	for i, m := range messages {
		ids[i] = m.id
	}
	query := "SELECT " + t.id + ", attempts FROM " + t.name + " WHERE " + db.Dialect.Among(t.id) +
		" AND " + t.id + " BETWEEN ? AND ?" // The range rules out a table scan.
	stored, err := read(ctx, db, func(scan sqldb.Scan) (m dueMessage, err error) {
		err = scan(&m.id, &m.attempts)
		return m, err
	}, query, db.Dialect.Numbers(ids), slices.Min(ids), slices.Max(ids))
	attempts := map[int64]int{}
	for _, m := range stored {
		attempts[m.id] = m.attempts
	}
	return attempts, err
}

// due is how many messages the action has made due.
func (o outcome) due() int {
	if o.action.runs() {
		return o.changed
	}
	return o.released
}

// counts says what the action has done, as in "2 skipped, 2 processed".
func (o outcome) counts() string {
	says := thousands(o.changed-o.released) + " " + o.action.past()
	if o.released > 0 && o.gone > 0 {
		says += ", " + thousands(o.gone) + " processed"
	}
	if o.released > o.gone {
		says += ", " + thousands(o.released-o.gone) + " released to run"
	}
	return says
}

// remark says what has become of the due messages, as far as [outcome.counts] does not.
func (o outcome) remark() string {
	var says []string
	add := func(n int, singular, plural string) {
		switch {
		case n <= 0:
		case n == o.changed:
			says = append(says, verb(n, "It "+singular, "They "+plural))
		default:
			says = append(says, thousands(n)+" "+verb(n, singular, plural))
		}
	}
	switch {
	case o.released > 0:
		add(o.failed, "has failed when it ran.", "have failed when they ran.")
	case o.isOutput:
		add(o.gone, "has left the outbox.", "have left the outbox.")
	default:
		add(o.gone, "is no longer held.", "are no longer held.")
	}
	if o.released == 0 {
		add(o.failed, "has failed again.", "have failed again.")
	}
	add(o.unwatched, "was not checked.", "were not checked.")
	switch waiting := o.due() - o.gone - o.failed - o.unwatched; {
	case waiting <= 0:
	case o.delay == handlerPaused:
		says = append(says, "Messages of a paused handler wait until it is resumed.")
	case o.delay == handlerAbsent:
		says = append(says, verb(o.changed, "No instance runs its handler, so it waits", "Messages wait, because no instance runs "+
			"their handler")+"; held doctor may say why.")
	case o.changed == 1:
		says = append(says, "Its retry has not ended yet: it is running, or waits for its turn. Look again in a moment.")
	default:
		add(waiting, "is running, or waits for its turn.", "are running, or wait for their turn.")
	}
	return strings.Join(says, " ")
}

// class is the colour of the outcome on a page. Only a known success is green.
func (o outcome) class() string {
	switch {
	case o.gone == o.due():
		return "ok"
	case o.failed > 0:
		return "bad"
	case o.delay != stillRunning:
		return "warn"
	}
	return ""
}
