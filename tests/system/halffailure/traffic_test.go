package halffailure_test

import (
	"fmt"
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
)

const (
	entitiesInWave = 12
	eventsInWave   = 4 // of each entity

	resentMetadata = "resent"
)

// event is an entity's event, numbered from 1. A negative number is noise, which the filter drops.
type event struct {
	entity string
	number int
}

func eventOf(msg *message.Message) (e event, err error) {
	e.entity = msg.Metadata.Get("entity")
	_, err = fmt.Sscan(msg.Metadata.Get("number"), &e.number)
	return e, err
}

func (e event) isNoise() bool { return e.number < 0 }

func (e event) message() *message.Message {
	msg := app.Event(e.entity, e.number)
	msg.Metadata.Set(ordering.PartitionKeyMetadata, e.entity)
	return msg
}

func (e event) key() string { return e.message().Metadata.Get("event_id") }

// traffic is the producer. Only the test's goroutine uses it.
type traffic struct {
	testCase
	last  map[string]int // by entity
	sent  map[event]bool
	waves int
}

func newTraffic(c testCase) *traffic {
	return &traffic{testCase: c, last: map[string]int{}, sent: map[event]bool{}}
}

// wave returns the next events of some entities, interleaved and followed by duplicates. Some of the entities are new.
func (tr *traffic) wave(entities, perEntity int) (wave []event) {
	first := tr.waves * entitiesInWave / 2
	tr.waves++
	for round := range perEntity {
		for i := range entities {
			entity := fmt.Sprint("e", first+i)
			tr.last[entity]++
			wave = append(wave, event{entity: entity, number: tr.last[entity]})
		}
		if tr.has(sequence) && round == 2 { // The last entity's third event overtakes its second.
			late, early := len(wave)-1-entities, len(wave)-1
			wave[late], wave[early] = wave[early], wave[late]
		}
	}
	wave = append(wave, wave[entities:2*entities]...)
	if tr.has(filtered) {
		for _, e := range slices.Clone(wave[:entities/2]) {
			wave = slices.Insert(wave, 2*entities, event{entity: e.entity, number: -e.number})
		}
	}
	return wave
}

// loneEvent returns an event whose entity has no other.
func (tr *traffic) loneEvent() event { return event{entity: "lone", number: 1} }

// messages records the events as sent.
func (tr *traffic) messages(events []event) (messages []*message.Message) {
	for _, e := range events {
		msg := e.message()
		if tr.sent[e] {
			msg.Metadata.Set(resentMetadata, "yes")
		}
		tr.sent[e] = true
		messages = append(messages, msg)
	}
	return messages
}

// events returns those that were sent and must take effect.
func (tr *traffic) events() (events []event) {
	for e := range tr.sent {
		if !e.isNoise() {
			events = append(events, e)
		}
	}
	return events
}
