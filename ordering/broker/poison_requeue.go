package broker

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// These errors name their remedy for both the API and the command.
var (
	errNoTopic = errors.New("it names no topic: correct it by setting the field " + envelope.PoisonedTopic)
	errCircles = errors.New("its topic is the poison topic: correct the field " + envelope.PoisonedTopic)

	errNoReader = errors.New("it does not say for which consumer group it failed: name that with ToGroup or ToQueue " +
		"(--to-group, --to-queue), or send it to every group with AllGroups (--all-groups)")
	errOtherReader = errors.New("that may be another service: to requeue it there, name that reader with ToGroup or " +
		"ToQueue (--to-group, --to-queue)")
	errUnclearKey = errors.New("the correction may change its entity: give its partition key with Config.Key (--key)")
)

// requeuer has the rules of requeueing that hold on both brokers.
type requeuer struct {
	*poisonRun
	repair   RepairOptions
	checked  map[Target]error // the results of the store's check
	heldBack heldBack
}

// heldBack has the ID of the first dead letter that stays, by partition key.
type heldBack map[string]string

// try calls do unless an earlier dead letter of the same key stays, which this one would overtake.
func (h heldBack) try(letter DeadLetter, do func() error) error {
	if first, isHeld := h[letter.Key]; isHeld {
		return fmt.Errorf("it waits for dead letter %q, which has the same partition key", first)
	}
	err := do()
	// Messages without a key have no order, and another service's messages have their own.
	if err != nil && letter.Key != "" && !errors.Is(err, errOtherReader) {
		h[letter.Key] = letter.ID
	}
	return err
}

func (r requeuer) plan(ctx context.Context) (RepairPlan, error) {
	plan := RepairPlan{Targets: map[Target]int{}}
	err := r.survey(ctx, func(letter DeadLetter) {
		plan.Selected++
		if _, target, err := r.prepare(ctx, letter); err == nil {
			plan.Targets[target]++
		} else {
			plan.Refused, plan.Err = plan.Refused+1, cmp.Or(plan.Err, err)
		}
	})
	return plan, err
}

func (r requeuer) requeue(ctx context.Context, letter storedLetter) error {
	return r.heldBack.try(letter.DeadLetter, func() error {
		msg, target, err := r.prepare(ctx, letter.DeadLetter)
		if err != nil {
			return err
		}
		if err := letter.reserve(); err != nil {
			return err
		}
		if err := r.store.publish(target, msg); err != nil {
			return fmt.Errorf("publishing to %s failed: %w", target, err)
		}
		return nil
	})
}

// prepare returns the message to publish for a dead letter, and where to.
func (r requeuer) prepare(ctx context.Context, letter DeadLetter) (*message.Message, Target, error) {
	if letter.Err != nil {
		return nil, Target{}, letter.Err
	}
	msg := envelope.Clone(letter.Message)
	if r.repair.Correct != nil {
		r.repair.Correct(msg)
	}
	target, err := r.target(originOf(msg))
	if err != nil {
		return nil, Target{}, err
	}
	if _, done := r.checked[target]; !done {
		r.checked[target] = r.store.check(ctx, target, r.repair.AllGroups)
	}
	if err := cmp.Or(r.checked[target], r.correctKey(letter, msg)); err != nil {
		return nil, Target{}, err
	}
	envelope.Requeue(msg.Metadata)
	return msg, target, nil
}

// target never infers a reader from the poison queue. Another group's failures can lie there, and the wrong group would
// ack them as duplicates.
func (r requeuer) target(origin Target) (Target, error) {
	named := Target{Topic: origin.Topic, Group: r.repair.ToGroup, Queue: r.repair.ToQueue}
	isNamed := queueGroup(origin.Group) == queueGroup(named.Group) && origin.Queue == named.Queue
	switch {
	case origin.Topic == "":
		return Target{}, errNoTopic
	case origin.Topic == r.topic:
		return Target{}, errCircles
	case origin.namesReader() && (isNamed || r.store.owns(origin)):
		return origin, nil
	case origin.namesReader():
		return Target{}, fmt.Errorf("it failed for %s, and %w", origin, errOtherReader)
	case named.namesReader() || r.repair.AllGroups:
		return named, nil
	}
	return Target{}, errNoReader
}

// correctKey gives a corrected message the partition key of its new entity. With the old key it would run in another
// shard than that entity's other messages.
func (r requeuer) correctKey(letter DeadLetter, msg *message.Message) error {
	if r.repair.Correct == nil {
		return nil
	}
	key, err := r.correctedKey(letter, msg)
	if err != nil || key == "" {
		return err
	}
	if _, isRecord := msg.Metadata[kafkashard.OffsetMetadata]; isRecord {
		msg.Metadata[kafkashard.KeyMetadata] = base64.StdEncoding.EncodeToString([]byte(key))
	}
	if ordering.CheckKey(key) != "" { // It is binary or long.
		key = envelope.NoEntity
	}
	msg.Metadata[ordering.PartitionKeyMetadata] = key
	return nil
}

// correctedKey returns "" if the key stays.
func (r requeuer) correctedKey(letter DeadLetter, msg *message.Message) (string, error) {
	if key := msg.Metadata[ordering.PartitionKeyMetadata]; key != letter.Message.Metadata[ordering.PartitionKeyMetadata] {
		return cmp.Or(key, r.entityOf(msg)), nil
	}
	if r.config.Key == nil {
		return deduceKey(letter, msg)
	}
	if entity := r.entityOf(msg); entity != r.entityOf(letter.Message) {
		return entity, nil
	}
	return "", nil
}

// deduceKey does without Config.Key, by looking where the old key occurs in the message. If a correction changes every
// field that has it to one new value, that is the new key. If it changes only some places, or the key is computed and so
// occurs nowhere, nobody can tell.
func deduceKey(letter DeadLetter, msg *message.Message) (string, error) {
	old := letter.Message
	if strings.Contains(old.Metadata[envelope.PoisonedReason], ordering.ErrNoEntity.Error()) && letter.Key == "" {
		return "", errUnclearKey
	}
	if letter.Key == "" {
		return "", nil
	}
	key, fields := letter.Key, 0
	for field, value := range ownFields(old) {
		if value != letter.Key {
			continue
		}
		if fields++; fields > 1 && msg.Metadata[field] != key {
			return "", errUnclearKey
		}
		key = msg.Metadata[field]
	}
	before, after := countWord(old.Payload, letter.Key), countWord(msg.Payload, letter.Key)
	isChanged := !bytes.Equal(old.Payload, msg.Payload) || !maps.Equal(ownFields(old), ownFields(msg))
	switch {
	case fields+before == 0 && isChanged:
		return "", errUnclearKey
	case key == letter.Key && after >= before:
		return "", nil
	case key != letter.Key && key != "" && after == 0:
		return key, nil
	}
	return "", errUnclearKey
}

// ownFields returns the metadata that a producer has written.
func ownFields(msg *message.Message) message.Metadata {
	fields := maps.Clone(msg.Metadata)
	maps.DeleteFunc(fields, func(field, _ string) bool {
		return strings.HasPrefix(field, "ordering_") || strings.HasPrefix(field, "kafkashard_") ||
			slices.Contains(envelope.PoisonedFields, field)
	})
	return fields
}

// countWord counts the places where word is not part of a longer word or number.
func countWord(text []byte, word string) (count int) {
	continues := func(i int) bool {
		return i >= 0 && i < len(text) && (unicode.IsLetter(rune(text[i])) || unicode.IsDigit(rune(text[i])))
	}
	for i := range text {
		if bytes.HasPrefix(text[i:], []byte(word)) && !continues(i-1) && !continues(i+len(word)) {
			count++
		}
	}
	return count
}
