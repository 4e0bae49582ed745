package middleware_test

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// A tie is an event with a new key and its entity's stored version.

const (
	tieAdvice = "lower the entity's version in entity_versions by one"
	paidOrder = `{"id": "a", "status": "paid"}`
)

// wholePayload lets stale rejection drop a tie that has the payload of the applied event.
var wholePayload = middleware.Fingerprint(func(msg *message.Message) []byte { return msg.Payload })

func comparing(fields ...string) []middleware.EventOption {
	return []middleware.EventOption{middleware.Fingerprint(deduplicator.FingerprintFromJSON(fields...))}
}

// withoutOwnFingerprint runs a test with stale rejection, for each way in which no function of the user's compares events.
func withoutOwnFingerprint(t *testing.T, test func(r *rig, d deployment)) {
	t.Helper()
	for name, options := range map[string][]middleware.EventOption{
		"default": nil, "nil": {middleware.Fingerprint(nil)}, "missing field": comparing("id", "state"),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			deploying(t, func(r *rig, d deployment) {
				d.rejectsStale, d.options = true, options
				test(r, d)
			})
		})
	}
}

// requeue retries all held messages until none is left, or delivers a dead letter's event again.
func (s *deployed) requeue(d deployment, msg *message.Message) {
	s.Helper()
	if d.isPlugin {
		s.exec("UPDATE held_messages SET due_at = held_at")
		s.await(0, "SELECT COUNT(*) FROM held_messages")
	} else {
		s.deliverAndWantAck(msg)
	}
}

// runPrinted runs the first statement of a page of the manual that begins with prefix, for the handler "stock".
func (r *rig) runPrinted(page, prefix string) {
	r.Helper()
	statement := regexp.MustCompile(prefix + "[^;`]*").FindString(string(must(os.ReadFile("../docs/" + page))(r)))
	require.NotEmpty(r, statement, "%s has no %s", page, prefix)
	r.exec(strings.ReplaceAll(statement, "stock-status", "stock"))
}

// lowerVersion follows "An equal version", whose statement is for version 3 of the order 7.
func (r *rig) lowerVersion() {
	r.Helper()
	r.runPrinted("operations/stale-events.md", "UPDATE entity_versions SET version = version - 1 WHERE consumer_name = 'stock-status' AND")
}

func TestDeleteWithTheVersionAndPayloadOfTheLastUpdateIsSetAside(t *testing.T) {
	t.Parallel()
	withoutOwnFingerprint(t, func(r *rig, d deployment) {
		s := r.deploy(d)
		s.deliverAndWantAck(change("update", "7", 3, paidOrder), change("delete", "7", 3, paidOrder))
		s.wantSetAside(tieAdvice)

		r.lowerVersion()
		s.requeue(d, change("delete", "7", 3, paidOrder))
		r.wantEffects("update", "delete")
	})
}

func TestEventWhoseKeyIsGoneIsDroppedAtItsOwnVersion(t *testing.T) {
	t.Parallel()
	withoutOwnFingerprint(t, func(r *rig, d deployment) {
		s := r.deploy(d)
		s.deliverAndWantAck(change("update", "7", 3, paidOrder))
		r.exec("DELETE FROM processed_messages")

		s.stop()
		d.isPlugin = !d.isPlugin
		s = r.deploy(d)
		s.deliverAndWantAck(change("update", "7", 3, paidOrder))
		s.wantSetAside()
		r.wantEffects("update")
	})
}

func TestStaleRejectionWithANilFingerprintComparesTheKeysOfItsDeduplication(t *testing.T) {
	t.Parallel()
	r := newPlainRig(t)
	r.consume(effect, r.deduplication(wholePayload), r.staleRejection(middleware.Fingerprint(nil)))
	r.deliverAndWantAck(change("update", "a", 3, paidOrder))
	wantErrorIs(t, r.deliver(change("delete", "a", 3, paidOrder)), ordering.ErrInvalidVersion)
}

func TestTieBlocksNoNewerVersion(t *testing.T) {
	t.Parallel()
	deployingOnEach(t, func(r *rig, d deployment) { // The plugin has KeepOrder.
		d.rejectsStale = true
		s := r.deploy(d)
		s.deliverAndWantAck(change("paid", "7", 3, "paid"), change("packed", "7", 3, "packed"), change("shipped", "7", 4, "shipped"))
		s.wantSetAside(tieAdvice)

		r.lowerVersion() // It is too late for that, so no row changes.
		r.want(4, "SELECT version FROM entity_versions")
		s.requeue(d, change("packed", "7", 3, "packed"))
		r.wantEffects("paid", "shipped")
	})
}

func TestHeldEventThatTurnsOutToBeATieStopsBlocking(t *testing.T) {
	t.Parallel()
	onOne(t, func(r *rig) {
		var isRepaired atomic.Bool
		s := r.deploy(deployment{isPlugin: true, rejectsStale: true, work: func(msg *message.Message) error {
			if !isRepaired.Load() {
				return middleware.Permanent(errors.New("a bug"))
			}
			return effect(msg)
		}})
		s.deliverAndWantAck(change("paid", "7", 3, "paid"), change("packed", "7", 3, "packed"), change("shipped", "7", 4, "shipped"))
		s.wantSetAside("a bug", "an earlier event", "an earlier event")

		isRepaired.Store(true)
		r.exec("UPDATE held_messages SET due_at = held_at WHERE reason = 'permanent'")
		r.await(1, "SELECT COUNT(*) FROM held_messages")
		s.wantSetAside(tieAdvice)
		r.wantEffects("paid", "shipped")
	})
}

func TestTieBlocksNothingOnceItsHandlerGetsKeepOrder(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	stop := r.handle(effect, middleware.RejectStale(byOrder, orderVersion))
	r.publish("orders", change("paid", "7", 3, "paid"), change("packed", "7", 3, "packed"))
	stop()

	s := r.deploy(deployment{isPlugin: true, rejectsStale: true})
	s.deliverAndWantAck(change("shipped", "7", 4, "shipped"))
	s.wantSetAside(tieAdvice)
}

// A skip releases the successors of a sequence's event only if that event has its place.
func TestTieKeepsItsPlaceInASequence(t *testing.T) {
	t.Parallel()
	r := sqliteRig(t)
	r.handle(effect, middleware.Sequence(byOrder, ordering.VersionFromMetadata("number")), middleware.RejectStale(byOrder, orderVersion))
	r.publish("orders", event("paid", "order_id", "7", "number", "1", "version", "3"),
		event("packed", "order_id", "7", "number", "2", "version", "3"))
	r.want(2, "SELECT position FROM held_messages WHERE entity = '7' AND reason = 'permanent'")
}

// webhook is a delivery that counts its retries in the payload. All events of one change have its version and state.
func webhook(id string, version int, status string, retries int) *message.Message {
	payload := fmt.Sprintf(`{"id": %q, "retries": %d, "order": {"id": "a", "status": %q}}`, id, retries, status)
	if retries%2 == 1 {
		payload = fmt.Sprintf(`{"order":{"status":%q,"id":"a"},"retries":%d,"id":%q}`, status, retries, id)
	}
	return change(id, "a", version, payload)
}

func TestChosenFieldsAdmitResendsAndTheEventsOfOneChange(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		d.rejectsStale, d.options = true, comparing("order")
		s := r.deploy(d)
		s.deliverAndWantAck(webhook("paid", 1, "paid", 0), webhook("paid", 1, "paid", 1), webhook("updated", 1, "paid", 0))
		s.wantSetAside()

		s.deliverAndWantAck(webhook("paid", 1, "refunded", 2), webhook("deleted", 1, "deleted", 0))
		s.wantSetAside("its content or its entity differs", tieAdvice)
		r.wantEffects("paid")
	})
}

func TestChangingTheFingerprintEndsThePoisoningOfResendsAndRepeatedStates(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		d.rejectsStale = true
		s := r.deploy(d)
		s.deliverAndWantAck(webhook("paid", 1, "paid", 0), webhook("paid", 1, "paid", 1), webhook("updated", 1, "paid", 0))
		s.wantSetAside("deduplicator.FingerprintFromJSON", "deduplicator.FingerprintFromJSON")
		s.stop()

		d.options = comparing("order")
		s = r.deploy(d)
		r.runPrinted("operations/changing.md", "UPDATE processed_messages")
		r.runPrinted("operations/changing.md", "UPDATE entity_versions SET previous")
		s.requeue(d, webhook("paid", 1, "paid", 1))
		s.requeue(d, webhook("updated", 1, "paid", 0))
		s.deliverAndWantAck(webhook("nightly", 1, "paid", 0))
		s.wantSetAside()
		r.wantEffects("paid")
	})
}

func TestMissingFieldLeavesPayloadsAndEntitiesCompared(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		d.options = comparing("id", "state")
		s := r.deploy(d)
		s.deliverAndWantAck(change("1", "a", 1, paidOrder), change("1", "a", 1, paidOrder))
		s.wantSetAside()
		s.deliverAndWantAck(change("1", "a", 1, `{"id": "a", "status": "refunded"}`), change("1", "b", 1, paidOrder))
		s.wantSetAside("its content or its entity differs", "its content or its entity differs")
	})
}

// stampOfRelease24 is what that release stores in entity_versions.previous.
func stampOfRelease24(version int64, content string) int64 {
	return ^((version+1)<<32 | int64(binary.BigEndian.Uint32(fingerprintOf(content))))
}

func TestTieWithAnEventOfRelease24IsSetAsideUnlessAFingerprintMatches(t *testing.T) {
	t.Parallel()
	deploying(t, func(r *rig, d deployment) {
		r.exec(fmt.Sprintf("INSERT INTO entity_versions (consumer_name, entity, version, previous) VALUES ('stock', 'a', 3, %d)",
			stampOfRelease24(3, "paid")))
		d.rejectsStale, d.options = true, []middleware.EventOption{wholePayload}
		s := r.deploy(d)
		s.deliverAndWantAck(change("nightly", "a", 3, "paid"), change("shipped", "a", 4, "shipped"))
		s.wantSetAside()
		r.want(1, fmt.Sprint("SELECT COUNT(*) FROM entity_versions WHERE previous = ", stampOfRelease24(4, "shipped")))
		s.stop()

		d.options = nil
		s = r.deploy(d)
		s.deliverAndWantAck(change("delete", "a", 4, "shipped"), change("restored", "a", 5, "shipped"))
		s.wantSetAside(tieAdvice)
		r.wantEffects("shipped", "restored")
		r.want(1, fmt.Sprint("SELECT COUNT(*) FROM entity_versions WHERE previous = ",
			stampOfRelease24(5, string(fingerprintOf("shipped"))+"restored")))
	})
}

func fingerprintOf(content string) []byte {
	sum := sha256.Sum256([]byte(content))
	return sum[:4]
}
