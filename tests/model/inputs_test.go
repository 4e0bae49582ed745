package model_test

import (
	"math/bits"
	"slices"
	"strings"
)

// inputs is the way of events into effects: claims, held messages and their retries,
// groups, sequences, retention.
//
// The broker gives one shard to one of two instances. Each instance also has a retrier
// for held messages. An instance may stop at any step for any time and go on as if nothing
// had happened, so one that has lost its shard works on; only its acknowledgements are
// refused. The database is at read committed.
type inputs struct {
	delivered  string // what the shard delivers, such as "X1 X2 X1": events of entity X, one of them twice
	group      int    // most messages in one transaction, 1 if unset
	retryGroup int    // most held messages in one transaction, 1 if unset
	sequence   bool   // an event whose predecessor had no effect yet is held
	nextPasses bool   // with sequence: an event whose predecessor had its effect is not held behind later ones
	retention  bool   // keys are deleted when they are older than the retention, and events as old as that are refused
	sentAgain  bool   // copies carry a new time: they come within the retention after the event was held or had its effect
	combined   bool   // one statement claims a single message, looks for held messages and runs its guard
	chained    bool   // see chain_test.go; it implies combined
	faults     inputFaults
	instead    otherInputRule

	events []string // by name
	shard  []int    // what is delivered, as indexes of events
	entity []uint8  // of each event, as a set of one
}

// inputFaults is how often each of them may still happen.
type inputFaults struct {
	crashes  uint8
	moves    uint8 // of the shard to the other instance
	failures uint8 // of handlers, for good
	answers  uint8 // of commits, that are lost
}

// otherInputRule is what instances do instead of what README.md says.
type otherInputRule int

const (
	_ otherInputRule = iota
	neverLooks
	looksWithClaims    // for held messages, before the claims are there
	looksOnce          // and not again after a rollback
	looksIfNeeded      // after it got the shard, after a duplicate, and for entities that had held messages when it last looked
	looksLessAfterCopy // the same, but not after a duplicate
	looksLessOnReturn  // the same, but not when the shard comes back
	holdsBlindly       // without a look at the claim
	holdsLater         // in the next transaction after the claim
	holdsUnclaimed     // as if the message had no key
	skipsLocked
	deletesFirst // and holds the message again when its handler fails
	triesByArrival
	asksAgeFirst // before the transaction
	asksAgeAgain // when held messages are tried
	triesTooOld
	deletesHeldKeys
	keepsKeyTime // when a held message has its effect

	guardsDuplicates // the combined claim's guard writes although the key was known, and that is committed
	guardsBlocked    // the combined claim's guard writes although the message is held behind others

	opensBeforeCommit
	usesOpeningAfterFailure
	acksWhenSent
	openingWaits   // for a key that another transaction has
	cancelsOpening // from the client, instead of by a lock timeout
	keepsUnusedOpening
	leavesOrphans
)

const (
	idle     = iota // without the shard
	ready           // for the next messages
	claiming        // in a transaction, like the next two
	looking         // for held messages
	handling
	holding  // its handler failed for good and was rolled back
	claimed  // with holdsLater: claimed and not yet held
	refusing // what is too old
	acking
	awaiting // the response to a commit with an opening behind it
)

type consumer struct {
	at    uint8 // one of the constants above
	owns  bool  // the shard: the broker takes its acknowledgements
	pos   uint8 // its place in the shard
	n, i  uint8 // messages in the transaction, and how far it is with them
	fresh uint8 // those that it claimed, by their place in the transaction
	held  set   // entities with held messages, as far as it knows
	look  bool  // with looksIfNeeded: it must
	alone uint8 // messages that it takes one by one after a rollback

	next    opening
	refused bool // the commit whose response it awaits
}

type retrier struct {
	events  set  // that it has locked
	deleted bool // with deletesFirst
}

type inputState struct {
	consumers [2]consumer
	retriers  [2]retrier
	owner     int8 // of the shard, or -1
	acked     uint8
	keys      set      // claims that are committed
	held      [5]uint8 // events + 1, in the order of their arrival
	effects   set
	refused   set // too old: they wait for a person
	old       set // older than the retention
	twice     bool
	disorder  bool
	left      inputFaults

	passed       set // by their guard without an effect, so that it drops them from now on
	orphans      set // claimed by openings whose client is gone
	unreplicated set // committed, and not on the standby
	ackDelayed   bool
}

// set has a bit for each event, or entity.
type set = uint8

func one(i int) set { return 1 << i }

// prepare reads what is delivered.
func (m inputs) prepare() *inputs {
	names := strings.Fields(m.delivered)
	m.events = slices.Compact(slices.Sorted(slices.Values(names)))
	for _, name := range names {
		m.shard = append(m.shard, slices.Index(m.events, name))
	}
	for _, name := range m.events {
		m.entity = append(m.entity, one(int(name[0]-'X')))
	}
	m.group, m.retryGroup = max(1, m.group), max(1, m.retryGroup)
	m.combined = m.combined || m.chained
	return &m
}

func (m *inputs) start() inputState { return inputState{owner: -1, left: m.faults} }

func (m *inputs) done(s inputState) bool {
	return int(s.acked) == len(m.shard) && s.held[0] == 0 && s.effects|s.refused == one(len(m.events))-1
}

func (m *inputs) broken(s inputState) promise {
	switch {
	case s.twice:
		return effectOnce
	case s.disorder:
		return effectOrder
	case s.ackDelayed:
		return promptAck
	}
	open := set(0) // not acknowledged, or in the hands of somebody
	for _, e := range m.shard[s.acked:] {
		open |= one(e)
	}
	for _, r := range s.retriers {
		open |= r.events
	}
	for e := range m.events {
		if (open|s.effects|s.refused)&one(e) == 0 && !s.isHeld(e) {
			return noneForgotten
		}
	}
	return ""
}

func (s *inputState) isHeld(e int) bool { return slices.Contains(s.held[:], uint8(e+1)) }

func (s *inputState) hold(e int) { s.held[slices.Index(s.held[:], 0)] = uint8(e + 1) }

func (s *inputState) release(e int) {
	if i := slices.Index(s.held[:], uint8(e+1)); i >= 0 {
		copy(s.held[i:], s.held[i+1:])
		s.held[len(s.held)-1] = 0
	}
}

// onHold returns the entities with held messages.
func (m *inputs) onHold(s *inputState) (entities set) {
	for _, h := range s.held {
		if h > 0 {
			entities |= m.entity[h-1]
		}
	}
	return entities
}

// takeEffect is what a committed handler leaves.
func (m *inputs) takeEffect(s *inputState, e int) {
	s.twice = s.twice || s.effects&one(e) != 0
	for later := e + 1; later < len(m.events); later++ {
		s.disorder = s.disorder || m.entity[later] == m.entity[e] && s.effects&one(later) != 0
	}
	s.effects |= one(e)
}

// isNext reports whether all predecessors of an event had their effect, or need not.
func (m *inputs) isNext(effects set, e int) bool {
	for before := range e {
		if m.sequence && m.entity[before] == m.entity[e] && effects&one(before) == 0 {
			return false
		}
	}
	return true
}

// tooOld reports whether an instance that asks for an event's age refuses it.
func (m *inputs) tooOld(s *inputState, e int) bool {
	return m.retention && !m.sentAgain && s.old&one(e) != 0
}

// change is what a step does to a state.
type change = func(*inputState)

func (m *inputs) steps(s inputState, step func(string, inputState)) {
	do := func(what string, change change) {
		after := s
		change(&after)
		m.forget(&after.consumers[0])
		m.forget(&after.consumers[1])
		step(what, after)
	}
	for me, who := range []string{"A", "B"} {
		c, r := s.consumers[me], s.retriers[me]
		if c.at == idle && s.owner != int8(me) && (s.owner < 0 || s.left.moves > 0) {
			do("the shard goes to "+who, func(s *inputState) {
				if s.owner >= 0 {
					s.left.moves--
					s.consumers[s.owner].owns = false
				}
				s.owner = int8(me)
				s.consumers[me] = consumer{at: ready, owns: true, pos: s.acked, look: true}
				if m.instead == looksLessOnReturn {
					s.consumers[me].look, s.consumers[me].held = false, c.held
				}
			})
		}
		if c.at != idle && !c.owns {
			do(who+" notices that it has lost the shard", func(s *inputState) {
				s.consumers[me] = consumer{held: c.held}
				if m.instead == keepsUnusedOpening {
					s.orphans |= m.locks(c.next)
				}
			})
		}
		if s.left.crashes > 0 && (c.at != idle || r.events != 0) {
			do(who+" dies", func(s *inputState) {
				s.left.crashes--
				s.consumers[me], s.retriers[me] = consumer{}, retrier{}
				if s.owner == int8(me) {
					s.owner = -1
				}
			})
		}
		m.consume(&s, me, who, do)
		m.retry(&s, me, who+"'s retrier", do)
	}
	m.endOpenings(&s, do)
	for e, name := range m.events {
		switch {
		case !m.retention:
		case s.old&one(e) == 0:
			if !m.sentAgain || s.isHeld(e) {
				do(name+" grows older than the retention", func(s *inputState) { s.old |= one(e) })
			}
		case s.keys&one(e) != 0 && (m.instead == deletesHeldKeys || !s.isHeld(e)):
			do("the key of "+name+" is deleted", func(s *inputState) { s.keys &^= one(e) })
		}
	}
}

// forget clears what no longer matters, so that states that differ in nothing else are one.
func (m *inputs) forget(c *consumer) {
	if c.at >= claiming && c.at <= handling {
		return
	}
	c.fresh = 0
	switch m.instead {
	case looksOnce, looksIfNeeded, looksLessAfterCopy, looksLessOnReturn:
	default:
		c.held, c.look = 0, false
	}
}

// isLocked reports whether the other instance has claimed an event and not yet committed:
// a claim of it waits.
func (m *inputs) isLocked(s *inputState, me, e int) bool {
	c := s.consumers[1-me]
	if (s.orphans|m.locks(c.next))&one(e) != 0 {
		return true
	}
	if c.at < claiming || c.at > handling {
		return false
	}
	for i := range int(c.n) {
		if c.fresh&one(i) != 0 && m.shard[int(c.pos)+i] == e {
			return true
		}
	}
	return false
}

// consume is the way of the messages of one transaction.
func (m *inputs) consume(now *inputState, me int, who string, do func(string, change)) {
	c := now.consumers[me]
	if c.at == idle || c.at == ready && int(c.pos) == len(m.shard) {
		return
	}
	events := m.shard[c.pos : c.pos+max(1, c.n)] // of the transaction
	names := m.events[events[0]]
	for _, e := range events[1:] {
		names += "+" + m.events[e]
	}
	// goTo returns a change that ends in a state of the consumer, with others in between.
	goTo := func(at uint8, also ...func(*inputState, *consumer)) change {
		return func(s *inputState) {
			s.consumers[me].at, s.consumers[me].i = at, 0
			for _, change := range also {
				change(s, &s.consumers[me])
			}
		}
	}
	rollback := func(_ *inputState, c *consumer) { c.n, c.fresh = 0, 0 }
	oneByOne := func(_ *inputState, after *consumer) { after.alone = c.n }
	loseAnswer := func(s *inputState, _ *consumer) { s.left.answers-- }
	mustLook := func(_ *inputState, c *consumer) { c.look = m.instead != looksLessAfterCopy }

	switch c.at {
	case awaiting:
		m.awaitResponse(now, me, who, do)

	case ready:
		if m.useOpening(now, me, who, do) {
			return
		}
		if m.instead == asksAgeFirst && m.tooOld(now, events[0]) {
			do(who+" finds "+names+" too old", goTo(refusing, func(_ *inputState, c *consumer) { c.n = 1 }))
			return
		}
		most := min(m.group, len(m.shard)-int(c.pos))
		if c.alone > 0 {
			most = 1
		}
		for n := 1; n <= most; n++ {
			if n > 1 {
				names += "+" + m.events[m.shard[int(c.pos)+n-1]]
			}
			looks := m.instead == looksWithClaims || m.combined && n == 1
			begin := func(s *inputState, c *consumer) {
				c.n = uint8(n)
				if looks {
					c.held = m.onHold(s)
				}
			}
			what := " begins " + names
			if looks {
				what += " and looks for held messages"
			}
			do(who+what, goTo(claiming, begin))
		}

	case claiming:
		e := events[c.i]
		if m.isLocked(now, me, e) {
			do(who+" has waited too long for "+m.events[e]+" and rolls back", goTo(ready, rollback))
			return
		}
		isNew := now.keys&one(e) == 0
		for i, earlier := range events[:c.i] {
			isNew = isNew && (earlier != e || c.fresh&one(i) == 0)
		}
		what := " claims " + m.events[e]
		if !isNew {
			what = " finds " + m.events[e] + " claimed"
		}
		do(who+what, func(s *inputState) {
			c := &s.consumers[me]
			if isNew {
				c.fresh |= one(int(c.i))
			} else {
				mustLook(s, c)
				if m.instead == guardsDuplicates && m.isNext(s.effects, e) {
					s.passed |= one(e) &^ s.effects
				}
			}
			c.i++
			switch {
			case c.i < c.n:
			case c.fresh != 0:
				c.at = looking
			default:
				c.at, c.i = acking, 0
			}
		})

	case looking:
		must := c.look
		for i, e := range events {
			if m.instead != asksAgeFirst && c.fresh&one(i) != 0 && m.tooOld(now, e) {
				if c.n == 1 {
					do(who+" finds "+names+" too old", goTo(refusing, func(_ *inputState, c *consumer) { c.fresh = 0 }))
				} else {
					do(who+" finds "+m.events[e]+" too old and rolls back", goTo(ready, oneByOne, rollback))
				}
				return
			}
			must = must || c.held&m.entity[e] != 0
		}
		looks := !m.combined || c.n > 1
		switch m.instead {
		case neverLooks, looksWithClaims:
			looks = false
		case looksOnce:
			looks = c.alone == 0
		case looksIfNeeded, looksLessAfterCopy, looksLessOnReturn:
			looks = must
		}
		what := " looks for held messages"
		if !looks {
			what = " goes by what it knows of held messages"
		}
		do(who+what, goTo(handling, func(s *inputState, c *consumer) {
			if looks {
				c.held, c.look = m.onHold(s), false
			}
		}))

	case handling:
		handled := 0
		commit := func(s *inputState, c *consumer) {
			handled = 0
			for i, e := range events {
				if c.fresh&one(i) == 0 {
					continue
				}
				s.keys |= one(e)
				next := m.isNext(s.effects, e)
				if !next || c.held&m.entity[e] != 0 && !m.nextPasses {
					s.hold(e)
					c.held |= m.entity[e]
					if m.instead == guardsBlocked {
						s.passed |= one(e)
					}
					continue
				}
				handled++
				m.takeEffect(s, e)
			}
		}
		try, by := *now, c
		commit(&try, &by)
		what := " commits " + names
		if handled < bits.OnesCount8(c.fresh) {
			what += ", held because of others"
		}
		do(who+what, goTo(acking, commit))
		if now.left.answers > 0 {
			do(who+what+", and gets no answer", goTo(ready, commit, loseAnswer, rollback,
				func(_ *inputState, after *consumer) { after.held = c.held }))
		}
		m.commitAndOpen(now, me, who, commit, do)
		switch {
		case handled == 0 || now.left.failures == 0:
		case c.n > 1:
			do(who+"'s handler fails, the group is rolled back", goTo(ready, oneByOne, rollback))
		default:
			do(who+"'s handler fails for good with "+names, goTo(holding, func(s *inputState, c *consumer) {
				s.left.failures--
				c.fresh = 0
			}))
		}

	case holding:
		e := events[0]
		hold := func(s *inputState, c *consumer) {
			if m.instead != holdsUnclaimed {
				s.keys |= one(e)
			}
			s.hold(e)
			c.held |= m.entity[e]
		}
		switch {
		case m.isLocked(now, me, e):
			do(who+" has waited too long to hold "+names+", and begins again", goTo(ready, rollback))
		case now.keys&one(e) != 0 && m.instead != holdsBlindly:
			do(who+" finds "+names+" claimed, and does not hold it", goTo(acking, mustLook))
		case m.instead != asksAgeFirst && m.tooOld(now, e):
			do(who+" finds "+names+" too old", goTo(refusing))
		case m.instead == holdsLater:
			do(who+" commits the claim of "+names, goTo(claimed, func(s *inputState, _ *consumer) { s.keys |= one(e) }))
		default:
			do(who+" holds "+names, goTo(acking, hold))
			if now.left.answers > 0 {
				do(who+" holds "+names+", and gets no answer", goTo(ready, hold, loseAnswer, rollback,
					func(_ *inputState, after *consumer) { after.held = c.held }))
			}
		}

	case claimed:
		do(who+" holds "+names, goTo(acking, func(s *inputState, c *consumer) {
			s.hold(events[0])
			c.held |= m.entity[events[0]]
		}))

	case refusing:
		do(who+" refuses "+names+" as too old", goTo(acking, func(s *inputState, _ *consumer) {
			e := events[0]
			switch {
			case s.keys&one(e) != 0:
			case m.instead == triesTooOld:
				s.keys |= one(e)
				s.hold(e)
			default:
				s.refused |= one(e)
			}
		}))

	case acking:
		what := " acknowledges " + m.events[events[c.i]]
		if !c.owns {
			what += " in vain"
		}
		do(who+what, func(s *inputState) {
			c := &s.consumers[me]
			c.i++
			if c.owns {
				s.acked = max(s.acked, c.pos+c.i)
			}
			if c.i < c.n {
				return
			}
			c.at, c.pos, c.alone = ready, c.pos+c.n, c.alone-min(c.alone, c.n)
			c.n, c.i = 0, 0
		})
	}
}

// retry is the way of held messages.
func (m *inputs) retry(now *inputState, me int, who string, do func(string, change)) {
	r, locked := now.retriers[me], now.retriers[1-me].events
	order := []int{} // in which held messages are tried
	for _, h := range now.held {
		if h > 0 && !slices.Contains(order, int(h-1)) {
			order = append(order, int(h-1))
		}
	}
	if m.sequence && m.instead != triesByArrival {
		slices.Sort(order)
	}
	if r.events == 0 {
		for _, entity := range []set{one(0), one(1)} {
			take, names, effects := retrier{}, "", now.effects
			for _, e := range order {
				if m.entity[e] != entity || m.instead == skipsLocked && locked&one(e) != 0 {
					continue
				}
				if locked&one(e) != 0 || !m.isNext(effects, e) || bits.OnesCount8(take.events) == m.retryGroup ||
					m.instead == asksAgeAgain && now.old&one(e) != 0 {
					break // it waits
				}
				take.events |= one(e)
				effects |= one(e)
				names += " " + m.events[e]
				take.deleted = m.instead == deletesFirst
				do(who+" takes"+names, func(s *inputState) {
					s.retriers[me] = take
					if take.deleted {
						s.release(e)
					}
				})
			}
		}
		return
	}
	if r.deleted {
		order = []int{bits.TrailingZeros8(r.events)}
	}
	names := ""
	for _, e := range order {
		if r.events&one(e) != 0 {
			names += " " + m.events[e]
		}
	}
	do(who+" commits"+names, func(s *inputState) {
		for _, e := range order {
			if r.events&one(e) == 0 {
				continue
			}
			s.release(e)
			if s.passed&one(e) == 0 {
				m.takeEffect(s, e)
			}
			if m.instead != keepsKeyTime {
				s.old &^= one(e)
			}
		}
		s.retriers[me] = retrier{}
	})
	do(who+" fails with"+names, func(s *inputState) {
		s.retriers[me] = retrier{}
		if r.deleted {
			s.hold(order[0])
		}
	})
}
