package model_test

// A chain sends the opening of the next message's transaction behind a COMMIT. The server runs the two in order, and
// one response reports both. The opening is a combined claim, so it takes its snapshot before it claims.

// opening is the transaction of the message after the one in flight.
type opening struct {
	stage openingStage
	pos   uint8 // of its message in the shard
	held  set   // entities with held messages in its snapshot
}

type openingStage uint8

const (
	noOpening openingStage = iota
	openingSent
	openingLooked
	openingClaimed // It locks the key until it is used or rolled back.
	openingFoundKey
)

// locks returns the event whose key an opening has claimed.
func (m *inputs) locks(o opening) set {
	if o.stage != openingClaimed {
		return 0
	}
	return one(m.shard[o.pos])
}

// commitAndOpen offers the steps that end a single message's transaction with an opening behind the COMMIT.
func (m *inputs) commitAndOpen(now *inputState, me int, who string, commit func(*inputState, *consumer), do func(string, change)) {
	c := now.consumers[me]
	if !m.chained || c.n > 1 || int(c.pos)+1 == len(m.shard) || c.next.stage != noOpening {
		return
	}
	e := m.shard[c.pos]
	what := who + " sends the commit of " + m.events[e] + " and the opening of " + m.events[m.shard[c.pos+1]]
	send := func(s *inputState) *consumer {
		c := &s.consumers[me]
		c.at, c.i, c.next = awaiting, 0, opening{stage: openingSent, pos: c.pos + 1}
		if m.instead == opensBeforeCommit {
			c.next.stage, c.next.held = openingLooked, m.onHold(s)
		}
		return c
	}
	do(what, func(s *inputState) { commit(s, send(s)) })

	// A transaction that an ignored error has aborted answers its COMMIT with a rollback, and the opening still runs.
	if now.left.failures > 0 && c.held&m.entity[e] == 0 && m.isNext(now.effects, e) {
		do(what+"; the commit will be refused", func(s *inputState) {
			s.left.failures--
			send(s).refused = true
		})
	}
	// A cancel request names a session, not a statement. PostgreSQL keeps a commit whose wait for the standby it ends.
	if m.instead == cancelsOpening {
		do(what+", and cancels the opening while the commit waits for the standby", func(s *inputState) {
			commit(s, send(s))
			s.consumers[me].next, s.unreplicated = opening{}, s.unreplicated|one(e)
		})
	}
}

// awaitResponse is what the server does with an opening, and what the instance does with the response.
func (m *inputs) awaitResponse(now *inputState, me int, who string, do func(string, change)) {
	c := now.consumers[me]
	e := m.shard[c.next.pos]
	reach := func(stage openingStage) change {
		return func(s *inputState) { s.consumers[me].next.stage = stage }
	}
	if m.instead == acksWhenSent && c.owns {
		do(who+" acknowledges before the response", func(s *inputState) { s.acked = max(s.acked, c.pos+1) })
	}
	switch {
	case c.next.stage == openingSent:
		do(who+"'s opening looks for held messages", func(s *inputState) {
			s.consumers[me].next.stage, s.consumers[me].next.held = openingLooked, m.onHold(s)
		})
	case c.next.stage != openingLooked:
		m.respond(now, me, who, do)
	case m.isLocked(now, me, e) && m.instead == openingWaits:
		do(who+"'s opening waits for "+m.events[e], func(s *inputState) { s.ackDelayed = !c.refused })
	case m.isLocked(now, me, e):
		do(who+"'s opening finds "+m.events[e]+" locked and gives up", func(s *inputState) { s.consumers[me].next = opening{} })
	case now.keys&one(e) != 0:
		do(who+"'s opening finds "+m.events[e]+" claimed", reach(openingFoundKey))
	default:
		do(who+"'s opening claims "+m.events[e], reach(openingClaimed))
	}
}

func (m *inputs) respond(now *inputState, me int, who string, do func(string, change)) {
	if now.consumers[me].refused {
		do(who+" learns that the commit was refused", func(s *inputState) {
			c := &s.consumers[me]
			c.at, c.refused = holding, false
			if m.instead != usesOpeningAfterFailure {
				c.next = opening{}
			}
		})
	} else {
		do(who+" gets the response", func(s *inputState) { s.consumers[me].at = acking })
	}
	if now.left.answers > 0 {
		do(who+" gets no response, and the server keeps the session", func(s *inputState) {
			c := &s.consumers[me]
			s.left.answers--
			s.orphans |= m.locks(c.next)
			c.at, c.n, c.refused, c.next = ready, 0, false, opening{}
		})
	}
}

// useOpening offers the step that continues an opened transaction. It reports false if the next message has none.
func (m *inputs) useOpening(now *inputState, me int, who string, do func(string, change)) bool {
	c := now.consumers[me]
	if c.next.stage == noOpening || c.next.pos != c.pos {
		return false
	}
	do(who+" continues the opening of "+m.events[m.shard[c.pos]], func(s *inputState) {
		c := &s.consumers[me]
		c.at, c.n = acking, 1
		if c.next.stage == openingClaimed {
			c.at, c.fresh, c.held = looking, 1, c.next.held
		}
		c.next = opening{}
	})
	return true
}

// endOpenings is what becomes of the openings that nobody continues.
func (m *inputs) endOpenings(now *inputState, do func(string, change)) {
	for me, who := range []string{"A", "B"} {
		if c := now.consumers[me]; c.next.stage != noOpening && c.at != awaiting && m.instead != keepsUnusedOpening {
			do(who+" rolls back the opening that it has not used", func(s *inputState) { s.consumers[me].next = opening{} })
		}
	}
	if now.orphans != 0 && m.instead != leavesOrphans && m.instead != keepsUnusedOpening {
		do("the sessions of lost openings are ended", func(s *inputState) { s.orphans = 0 })
	}
	if now.unreplicated != 0 {
		do("the standby takes over", func(s *inputState) {
			s.keys, s.effects, s.unreplicated = s.keys&^s.unreplicated, s.effects&^s.unreplicated, 0
		})
	}
}
