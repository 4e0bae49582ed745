package executor

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
)

// maxKeptConnections is how many connections one message's attempts may keep before it gets no further attempt. A handler
// that hangs after a panic in Scan cannot be told from one whose Scan is slow, so the first ones are tolerated.
//
// A healthy message reaches this limit too, if that many of its connections go silent while the driver keeps waiting.
// pgx and MySQL's driver stop when the statement's context ends, but lib/pq waits for the operating system.
//
// A bad message can cost more connections than this:
//   - Each instance counts only its own, so a held message can cost each instance this many.
//   - A panic in Value also costs the connection of its transaction group, and one for each halving of a batch.
//   - Under NewFailureHandling, a handler that recovers and returns ErrUnavailable waits, and each attempt costs one.
const maxKeptConnections = 3

// keptConnections has the failed transactions of a handler that keep their connections. The executor remembers them,
// and not the message, because a message's attempts can span several deliveries and retries of a held message. It is
// safe for concurrent use.
type keptConnections struct {
	adding sync.Mutex
	all    atomic.Pointer[[]keptConnection] // Every job reads it, so add replaces the slice.
}

type keptConnection struct {
	key string // of the message
	tx  *core.Tx
}

func (c keptConnection) hasReturned() bool { return !core.KeepsConnection(c.tx) }

func (k *keptConnections) list() []keptConnection {
	if all := k.all.Load(); all != nil {
		return *all
	}
	return nil
}

// add records a stuck transaction, and forgets those whose connections have returned.
func (k *keptConnections) add(key string, tx *core.Tx) {
	k.adding.Lock()
	defer k.adding.Unlock()
	stillKept := slices.DeleteFunc(slices.Clone(k.list()), keptConnection.hasReturned)
	k.all.Store(new(append(stillKept, keptConnection{key, tx})))
}

// count returns how many connections the message with that key still keeps.
func (k *keptConnections) count(key string) (n int) {
	for _, c := range k.list() {
		if c.key == key && !c.hasReturned() {
			n++
		}
	}
	return n
}

// noteStuck counts a connection that a failed transaction has kept against its message, if that is known. The message
// then runs alone, because only a job that runs alone can fail. It returns the transaction's error, to which it adds
// [core.ErrStuck] once the message keeps too many connections, and it warns of that error.
func (t *transaction) noteStuck(err error) error {
	if err == nil || t.tx == nil || !core.KeepsConnection(t.tx) {
		return err
	}
	if suspects := t.suspects(); len(suspects) == 1 {
		key := suspects[0].claim.Key
		suspects[0].alone = true
		t.executor.kept.add(key, t.tx)
		if t.executor.kept.count(key) >= maxKeptConnections && !core.Raised(err, core.ErrStuck) {
			err = fmt.Errorf("%w: %w", core.ErrStuck, err)
		}
	}
	if core.Raised(err, core.ErrStuck) {
		t.executor.Warn(core.ErrStuck.Error())
	}
	return err
}

// drainsPool reports whether each further attempt of a job that ran alone would cost another connection for good.
func (t *transaction) drainsPool(err error, reason heldstore.Reason) bool {
	if !core.Raised(err, core.ErrStuck) {
		return false
	}
	// If the handler has ended, it cannot free the connection any more. But it may have reported an outage, for which its
	// message is not to blame.
	isCertain := t.endedInTime && reason != reasonWait
	return isCertain || t.executor.kept.count(t.jobs[0].claim.Key) >= maxKeptConnections
}
