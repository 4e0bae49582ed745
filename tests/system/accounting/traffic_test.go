package accounting_test

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"

	"github.com/ThreeDotsLabs/watermill/message"
)

// fault is how an event fails by itself.
type fault string

const (
	healthy    fault = ""
	flaky      fault = "flaky"      // Its first attempt fails.
	unreadable fault = "unreadable" // It has neither key nor version, which no repair changes.

	// These fail until their cause is repaired.
	failing   fault = "failing"
	panicking fault = "panic"
	permanent fault = "permanent"
	verbose   fault = "verbose" // with an error of 140 kB
)

type event struct {
	id, order, version int
	fault              fault
}

func (e event) isBad() bool { return e.fault != healthy && e.fault != flaky }

// message has the event's key, entity and version in each place where a set-up of the manual looks for them.
func (e event) message() *message.Message {
	id, order, version := strconv.Itoa(e.id), fmt.Sprint("order-", e.order), strconv.Itoa(e.version)
	msg := message.NewMessage("uuid-"+id, fmt.Appendf(nil, `{"Event":%s}`, id))
	msg.Metadata = message.Metadata{"order_id": order, "tenant": "a"} // Even an unreadable event has an entity.
	if e.fault == unreadable {
		return msg
	}
	msg.Payload = fmt.Appendf(nil, `{"Event":%[1]s,"Account":%[2]q,"Cents":%[1]s,`+
		`"op":"u","after":{"tenant":"a","id":%[2]q},"source":{"table":"orders","lsn":%[1]s}}`, id, order)
	msg.Metadata = message.Metadata{
		"event_id": id, "order_id": order, "version": version, "number": version,
		"tenant": "a", "name": "StatusChanged", "ce_specversion": "1.0", "ce_source": "shop", "ce_id": id,
	}
	return msg
}

// traffic is every event of a test, once, in the order of sending. An event's id is its place, from 1.
type traffic []event

// add returns a new event of an order, which the caller must send.
func (t *traffic) add(order, version int, fault fault) event {
	e := event{id: len(*t) + 1, order: order, version: version, fault: fault}
	*t = append(*t, e)
	return e
}

// rule is what a set-up promises about the order of an entity's events.
type rule int

const (
	anyOrder rule = iota
	rejectStale
	keepOrder
	sequence
)

// prediction says from the traffic alone what must become of each event. Events that it does not list are stale.
type prediction struct {
	effects map[int][]int // the ids of each order's events, in the order of their effects
	newest  map[int]int   // each order's highest version among those
	parked  []event       // held, or in the poison queue
}

// predict says what becomes of the events while the bad ones still fail.
func (t traffic) predict(rule rule) prediction {
	p := prediction{effects: map[int][]int{}, newest: map[int]int{}}
	events := slices.Clone(t)
	if rule == sequence {
		slices.SortStableFunc(events, func(a, b event) int { return cmp.Compare(a.version, b.version) })
	}
	isBlocked := map[int]bool{}
	for _, e := range events {
		if e.isBad() || isBlocked[e.order] {
			p.parked = append(p.parked, e)
			isBlocked[e.order] = rule == keepOrder || rule == sequence
		} else {
			p.deliver(rule, e)
		}
	}
	return p
}

// predictAfterRepair says what becomes of the events once the faults are repaired and the parked events have come back.
func (t traffic) predictAfterRepair(rule rule) prediction {
	p := t.predict(rule)
	events := p.parked
	p.parked = nil
	for _, e := range events {
		if e.fault == unreadable {
			p.parked = append(p.parked, e)
		} else {
			p.deliver(rule, e)
		}
	}
	return p
}

func (p prediction) deliver(rule rule, e event) {
	if !p.isStale(rule, e) {
		p.effects[e.order] = append(p.effects[e.order], e.id)
		p.newest[e.order] = max(p.newest[e.order], e.version)
	}
}

func (p prediction) isStale(rule rule, e event) bool {
	return rule == rejectStale && e.version <= p.newest[e.order]
}

func (p prediction) countEffects() (count int) {
	for _, ids := range p.effects {
		count += len(ids)
	}
	return count
}
