package ledger_test

import (
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// This test runs programs through every sequence of events that their requests can meet, over several attempts. After each
// attempt, it compares the ledger with what the provider has really done: see wrongResult and needlessDoubt.
func TestLedgerAgreesWithTheProviderAfterEverySequenceOfResponses(t *testing.T) {
	t.Parallel()
	for _, policy := range []policy{retryWithKey, askProvider, askOperator, callAgain} {
		t.Run(string(policy), func(t *testing.T) {
			t.Parallel()
			k := newKit(t, testdb.Create(t, testdb.SQLite), ledger.Lease)
			k.db.SetMaxOpenConns(1)
			testdb.Exec(t, k.db, "PRAGMA synchronous = OFF")
			programs, trials := programsOf(policy), 0
			for _, p := range programs {
				n, err := k.explore(p)
				if trials += n; err != nil {
					t.Errorf("%v: %v", p, err)
				}
			}
			t.Logf("%d programs, %d different attempts", len(programs), trials)
		})
	}
}

func programsOf(policy policy) (all []program) {
	keys := noKeys
	if policy == retryWithKey {
		keys = passedKeys
	}
	add := func(p program, steps ...step) {
		p.policy, p.steps = policy, steps
		all = append(all, p)
	}
	for _, steps := range [][]step{
		{charge}, {movedCharge}, {chargeWithReceipt}, {polledJob},
		{charge, charge}, {charge, lookUp}, {lookUp, charge}, {logIn, charge},
	} {
		add(program{keys: keys}, steps...)
		if need.Long() || slices.Equal(steps, []step{charge}) {
			add(program{keys: keys, retries: retriesInSDK}, steps...)
			add(program{keys: keys, retries: retriesInBase}, steps...)
		}
	}
	add(program{keys: keys, retries: retriesInSDK, marks: trustsStatuses}, charge)
	for _, schedule := range []schedule{inPool, inErrgroup, withoutWait} {
		parallel := [][]step{{charge, charge}, {lookUp, charge}}
		if need.Long() {
			parallel = append(parallel, []step{charge, lookUp}, []step{lookUp, charge, lookUp},
				[]step{chargeWithReceipt, movedCharge}, []step{charge, lookUp, charge})
		}
		for _, steps := range parallel {
			add(program{keys: keys, schedule: schedule}, steps...)
		}
	}
	if policy != retryWithKey {
		return all
	}
	for _, keys := range []keying{unsetKeys, ownKeys, inventedKeys, stampedKeys} {
		add(program{keys: keys}, charge)
	}
	add(program{keys: inventedKeys, retries: retriesInProgram}, charge)
	add(program{marks: deniesTimeouts}, charge)
	add(program{marks: trustsStatuses}, movedCharge)
	add(program{}, charge, annotate)
	if need.Long() {
		for _, keys := range []keying{ownKeys, inventedKeys} {
			add(program{keys: keys, retries: retriesInSDK}, charge)
			add(program{keys: keys}, charge, charge)
			add(program{keys: keys, schedule: inErrgroup}, charge, charge)
		}
	}
	return all
}

// eventsFor returns what can happen to a request. The number of sequences grows exponentially, so some requests meet only
// one event of each kind. In the short form, only the first attempt of a simple call meets all. The long form adds the
// first attempt of every program without retries, and the later attempts of a single charge.
func (t *trial) eventsFor(req *http.Request, isRepeated bool) []event {
	if req.Method == http.MethodGet {
		return []event{succeeds, isNotFound, isLimited, getsLost}
	}
	events := []event{succeeds, isInvalid, isLimited, responseGetsLost}
	isOneRequest := slices.Equal(t.steps, []step{charge})
	meetsAll := t.attempt == 0 && (isOneRequest || t.marks != byTheTable)
	if need.Long() {
		meetsAll = meetsAll || t.retries == noRetries && (t.attempt == 0 || isOneRequest)
	}
	if t.attempt == 0 && req.URL.Path == "/charges" && t.steps[0] == polledJob {
		events = append(events, isRejectedLater)
	}
	if isRepeated || !meetsAll {
		return events
	}
	events = append(events, findsNoServer, fails, failsAfterwards, isUnavailable, gatewayTimesOut, bodyBreaksOff,
		connectionIsDropped, streamIsReset, processDies, isMisdirected)
	if need.Long() {
		events = append(events, isForbidden, conflicts, getsLost)
	}
	if req.URL.Path == "/charges" {
		events = append(events, isDeclined)
	}
	// Without a key, Transport takes a 503 for "not processed" if the program returns the error of another request.
	showsEachFailure := t.retries == noRetries && t.schedule == inTurn
	if t.marks == byTheTable && (t.keys != noKeys || showsEachFailure) {
		events = append(events, gatewayIsUnavailable)
	}
	// Only net/http's trace can refute a program that denies a timeout. No Base traces only some of its tries.
	if t.marks != deniesTimeouts && t.retries != retriesInBase {
		events = append(events, otherBaseFails)
	}
	return events
}

// situation is all that one attempt leaves to the next.
type situation struct {
	books
	state, storedKeys string // The call's row. Its state is empty before the first attempt.
	isOld             bool   // The window of its key has passed.
}

// explore makes every possible attempt in every situation that earlier attempts can leave, and returns their number.
func (k *kit) explore(p program) (trials int, err error) {
	attempts := 2
	if need.Long() {
		attempts = 4
	}
	histories, current := map[situation]string{{}: ""}, []situation{{}}
	for attempt := range attempts {
		var next []situation
		reach := func(s situation, history string) {
			if _, isKnown := histories[s]; !isKnown {
				histories[s], next = history, append(next, s)
			}
		}
		for _, from := range current {
			for choices, more := []choice(nil), true; more; trials++ {
				t := k.try(p, attempt, from, choices)
				history := fmt.Sprint(histories[from], t.events)
				if err := errors.Join(t.wrongResult(), t.needlessDoubt()); err != nil {
					return trials, fmt.Errorf("after %s, the call is %s with the charges %v: %w", history, t.state, t.charges, err)
				}
				if p.policy == callAgain { // Its earlier charges make no difference.
					t.books = books{}
				}
				if t.isRetried() {
					reach(t.situation, history)
					if p.policy == retryWithKey {
						t.isOld, t.stored = true, [maxSteps]int{}
						reach(t.situation, history+" a day later ")
					}
				}
				choices, more = nextChoices(t.events)
			}
		}
		current = next
	}
	return trials, nil
}

// choice is the event that a request has met, out of several.
type choice struct {
	event        event
	isWrite      bool
	index, among int
}

func (c choice) String() string { return string(c.event) }

// nextChoices counts through an attempt's events like an odometer. Requests beyond the returned ones meet their first event.
func nextChoices(made []choice) (_ []choice, more bool) {
	for i, c := range slices.Backward(made) {
		if c.index+1 < c.among {
			return append(slices.Clone(made[:i]), choice{index: c.index + 1}), true
		}
	}
	return nil, false
}

// trial is one attempt of a program.
type trial struct {
	program
	situation
	from    situation
	attempt int
	planned []choice
	events  []choice // So far.
	crash   func()

	uses             int // Of the SDK.
	underInventedKey map[string]int
	inFlight         []func() error
	isOver           bool // The process has died, or the call has returned.
	hasCrashed       bool

	paid     receipts
	returned error // By the call.
	result   receipts
	err      error // Of Do.
}

func (t *trial) nextEvent(req *http.Request, isRepeated bool) event {
	events := t.eventsFor(req, isRepeated)
	c := choice{isWrite: req.Method != http.MethodGet, among: len(events)}
	if n := len(t.events); n < len(t.planned) {
		c.index = t.planned[n].index
	}
	c.event = events[c.index]
	t.events = append(t.events, c)
	return c.event
}

func (k *kit) try(p program, attempt int, from situation, choices []choice) *trial {
	t := &trial{program: p, situation: from, from: from, attempt: attempt, planned: choices, underInventedKey: map[string]int{}}
	readRow := func() {
		noError(k, k.db.QueryRowContext(k.Context(), "SELECT state, COALESCE(result, ''), first_tried_at < datetime('now', '-1 day') "+
			"FROM external_effects").Scan(&t.state, &t.storedKeys, &t.isOld))
	}
	t.crash = func() { readRow(); t.isOver, t.hasCrashed = true, true }
	k.restore(from)
	t.result, t.err = ledger.Do(k.of("m"), k.ledger, t.effect(), nil, t.call)
	t.isOver = true
	for _, finish := range t.inFlight {
		_ = finish()
	}
	if !t.hasCrashed {
		readRow()
	}
	return t
}

func (k *kit) restore(s situation) {
	if s.state == "" {
		testdb.Exec(k, k.db, "DELETE FROM external_effects")
		return
	}
	age := "-1 minute"
	if s.isOld {
		age = "-25 hours"
	}
	testdb.Exec(k, k.db, "UPDATE external_effects SET state = ?, result = ?, error = NULL, lease_until = '2000-01-01 00:00:00.000', "+
		"first_tried_at = strftime('%Y-%m-%d %H:%M:%f', 'now', ?)", s.state, sql.Null[[]byte]{V: []byte(s.storedKeys), Valid: s.storedKeys != ""}, age)
}

func (t *trial) isRetried() bool {
	return t.hasCrashed || t.err != nil && !middleware.IsPermanent(t.err)
}

// wrongResult reports a doubled charge, or a record that contradicts the provider's books.
func (t *trial) wrongResult() error {
	isRepeated := false
	for i, n := range t.charges {
		isRepeated = isRepeated || t.from.charges[i] > 0 && n > t.from.charges[i]
	}
	waits := !t.hasCrashed && verdict(t.err) == "waits"
	retriesWithoutKey := t.keys == noKeys && t.retries != noRetries // Nothing can keep this from doubling within an attempt.
	switch {
	case t.policy == callAgain && t.charges != t.from.charges && waits, t.keys == stampedKeys && isRepeated && waits:
		return errors.New("the effect can repeat without using up attempts")
	case t.policy == callAgain:
	case t.receipts() != receipts{} && (t.state == "planned" || t.state == "failed"):
		return errors.New("a charge is denied")
	case t.keys == stampedKeys:
	case isRepeated, slices.Max(t.charges[:]) > 1 && !retriesWithoutKey:
		return errors.New("a charge is doubled")
	case t.state == "succeeded" && t.result != t.receipts() && !retriesWithoutKey:
		return fmt.Errorf("the handler gets the receipts %v", t.result)
	}
	return nil
}

// needlessDoubt reports an unknown outcome where the ledger promises to believe the program, or to call again.
func (t *trial) needlessDoubt() error {
	if t.hasCrashed {
		return nil
	}
	if t.policy == retryWithKey && t.keys.areStable() && !t.from.isOld && verdict(t.err) == "needs a person" {
		return errors.New("a call that is safe to repeat needs an operator")
	}
	isFirstEffect := t.from.state == "" || t.from.state == "planned"
	if t.state != "unknown" || !isFirstEffect || t.retries == retriesInBase || len(t.inFlight) > 0 {
		return nil
	}
	writesMet := func(events ...event) bool {
		return !slices.ContainsFunc(t.events, func(c choice) bool { return c.isWrite && !slices.Contains(events, c.event) })
	}
	refusals := []event{isDeclined, isInvalid, isForbidden, conflicts, isLimited, isMisdirected, findsNoServer}
	if t.keys == noKeys {
		refusals = append(refusals, isUnavailable)
	}
	if t.steps[0] == movedCharge && t.events[0].event == succeeds && t.retries == noRetries {
		t.events[0].isWrite = false // The first address has only redirected it.
	}
	isPermanent, isNotDone := middleware.IsPermanent(t.returned), errors.Is(t.returned, ledger.ErrNotDone)
	switch {
	case writesMet(findsNoServer) && t.steps[0] == charge && t.schedule == inTurn:
		return errors.New("nothing was sent")
	case writesMet(refusals...) && (isPermanent || isNotDone):
		return errors.New("the provider has refused each write")
	case writesMet(isUnavailable) && t.marks == trustsStatuses:
		return errors.New("the program has seen the only failure, and denies its effect")
	case writesMet(isRejectedLater) && errors.Is(t.returned, errJobRejected):
		return errors.New("a poll has brought the provider's refusal")
	case t.policy == retryWithKey && errors.Is(t.returned, errDeclined):
		return errors.New("the provider has repeated its verdict on the key")
	case t.policy == callAgain && isPermanent && !isNotDone:
		return errors.New("a refusal of a harmless call is not believed")
	}
	return nil
}
