package storetest

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
)

var errPlanned = errors.New("planned")

func once(k *kit) {
	k.isNew(k.claim("a"), k.effect("a"))
	k.isCopy(k.claim("a"))
	k.isCopy(k.claim("a"))
	k.effects("a", 1)

	// Many copies at once, of which the first one fails.
	const copies = 20
	var runs atomic.Int32
	failsFirst := func(ctx context.Context, tx *core.Tx) error {
		fails := runs.Add(1) == 1
		if err := k.effect("b")(ctx, tx); err != nil || !fails {
			return err
		}
		return errPlanned
	}
	var all []<-chan outcome
	for range copies {
		all = append(all, k.start(k.Context(), k.claim("b"), failsFirst))
	}
	found := map[outcome]int{}
	for _, ended := range all {
		found[k.redeliverIfUnavailable(await(k, "one of 20 copies", ended), "b", failsFirst)]++
	}
	if found[outcome{isNew: true}] != 1 || found[outcome{err: errPlanned}] != 1 || found[outcome{}] != copies-2 {
		k.Errorf("%d copies at once: %v; want one new, one with the planned error, and the others copies", copies, found)
	}
	k.effects("b", 1)
}

// redeliverIfUnavailable does what a broker would after a timeout. Concurrent claims can time out on a busy machine, and
// on SQLite without WAL a waiting claim can make the other's commit fail.
func (k *kit) redeliverIfUnavailable(o outcome, key string, do work) outcome {
	if errors.Is(o.err, deduplicator.ErrUnavailable) {
		return k.process(k.claim(key), do)
	}
	return o
}

func failures(k *kit) {
	for name, test := range map[string]struct {
		end  func(cancel func()) error
		want outcome
	}{
		"error":                   {func(func()) error { return errPlanned }, outcome{err: errPlanned}},
		"panic":                   {func(func()) error { panic(errPlanned) }, outcome{panicked: errPlanned}},
		"Goexit":                  {func(func()) error { runtime.Goexit(); return nil }, outcome{}},
		"the context ends":        {func(cancel func()) error { cancel(); return nil }, outcome{err: context.Canceled}},
		"the context's own error": {func(cancel func()) error { cancel(); return context.Canceled }, outcome{err: context.Canceled}},
	} {
		ctx, cancel := context.WithCancel(k.Context())
		o := await(k, "Process to return after: "+name, k.start(ctx, k.claim(name), func(ctx context.Context, tx *core.Tx) error {
			if err := k.effect(name)(ctx, tx); err != nil {
				return err
			}
			return test.end(cancel)
		}))
		cancel()
		if o != test.want {
			k.Errorf("%s: %v, want %v", name, o, test.want)
		}
		k.effects(name, 0)
		k.isNew(k.claim(name), k.effect(name))
		k.isCopy(k.claim(name))
		k.effects(name, 1)
	}
}

func groups(k *kit) {
	process := func(begun int, end error, keys ...string) (err error) {
		claims := make([]core.Claim, len(keys))
		for i, key := range keys {
			claims[i] = k.claim(key)
		}
		k.eventually("a group to end", func() bool { // the database may abort any transaction
			err = core.StoreOf(k.store).ProcessGroup(k.Context(), claims, func(tx *core.Tx) (int, error) {
				for _, key := range keys[:begun] {
					if err := k.effect(key)(k.Context(), tx); err != nil {
						return begun, err
					}
				}
				return begun, end
			})
			return !sqldb.Transient(err)
		})
		return err
	}
	if err := process(2, errPlanned, "a", "b"); !errors.Is(err, errPlanned) {
		k.Errorf("a group that fails: %v, want %v", err, errPlanned)
	}
	if err := process(2, nil, "a", "b", "c"); err != nil {
		k.Errorf("a group: %v", err)
	}
	if err := process(2, nil, "d", "a"); !errors.Is(err, core.ErrRecorded) {
		k.Errorf("a group with a copy: %v, want %v", err, core.ErrRecorded)
	}
	k.isCopy(k.claim("a"))
	k.isCopy(k.claim("b"))
	k.isNew(k.claim("c"), k.effect("c")) // it had not begun
	k.isNew(k.claim("d"), k.effect("d"))
	for _, key := range []string{"a", "b", "c", "d"} {
		k.effects(key, 1)
	}
}

func waits(k *kit) {
	finish := k.begin("m")
	if k.db.Dialect != sqldb.SQLite { // which has one writer
		for _, neighbour := range []string{"l", "n", "m0", "a", "z"} {
			k.isNew(k.claim(neighbour), k.effect(neighbour))
			k.isCopy(k.claim(neighbour))
		}
		for _, other := range []string{"A" + k.handler, k.handler + "2"} {
			claim := core.Claim{Handler: other, Key: "m", Published: time.Now()}
			k.isNew(claim, k.effect(other))
			k.isCopy(claim)
		}
	}
	if o := k.process(k.claim("m"), k.effect("m")); !errors.Is(o.err, deduplicator.ErrUnavailable) {
		k.Errorf("a copy of a message that stays in work: %v, want %v", o, deduplicator.ErrUnavailable)
	}
	ended := k.start(k.Context(), k.claim("m"), k.effect("m"))
	first, second := finish(), await(k, "the copy to return", ended)
	first, second = k.redeliverIfUnavailable(first, "m", k.effect("m")), k.redeliverIfUnavailable(second, "m", k.effect("m"))
	if first.err != nil || second.err != nil || first.isNew == second.isNew {
		k.Errorf("the message %v, its copy %v; want one of them new", first, second)
	}
	k.effects("m", 1)
}

func conflicts(k *kit) {
	k.exec("INSERT INTO {stock} (id, qty) VALUES (0, 0), (1, 0)")
	k.changeStock(2, 1, true) // few, since a deadlock can take the database a second to notice
	k.changeStock(8, 5, false)
	var qty int
	if err := k.db.QueryRowContext(k.Context(), k.db.Bind("SELECT SUM(qty) FROM {stock}")).Scan(&qty); err != nil || qty != 2*(2+8*5) {
		k.Errorf("%d changes are there, want %d; error %v", qty, 2*(2+8*5), err)
	}
}

// changeStock has several workers that all change the same two rows, crosswise or in one order.
func (k *kit) changeStock(workers, messages int, crosswise bool) {
	k.Helper()
	var all []<-chan error
	for worker := range workers {
		first, done := 0, make(chan error, 1)
		if crosswise {
			first = worker % 2
		}
		all = append(all, done)
		go func() {
			var err error
			for m := 0; m < messages && err == nil; {
				_, err = core.StoreOf(k.store).Process(k.Context(), k.claim(fmt.Sprint(crosswise, worker, m)), k.take(first))
				if errors.Is(err, deduplicator.ErrUnavailable) { // it waits, as in middleware.Deduplicate
					err = nil
					continue
				}
				m++
			}
			done <- err
		}()
	}
	for _, done := range all {
		k.report(await(k, "messages that change the same two rows", done))
	}
}

// take changes two rows, one after the other: two that do it in different orders can lock each
// other out. It reads first, which on SQLite must not keep it from writing.
func (k *kit) take(first int) work {
	return func(ctx context.Context, tx *core.Tx) error {
		var n int
		if err := tx.QueryRowContext(ctx, k.db.Bind("SELECT COUNT(*) FROM {stock}")).Scan(&n); err != nil {
			return err
		}
		for _, id := range []int{first, 1 - first} {
			if _, err := tx.ExecContext(ctx, k.db.Bind("UPDATE {stock} SET qty = qty + 1 WHERE id = ?"), id); err != nil {
				return err
			}
			time.Sleep(time.Millisecond) // for the other one to get its first row
		}
		return nil
	}
}

func lostAnswers(k *kit) {
	lose := func(step sqlhook.Step) outcome {
		f := &fault{step: step}
		ctx := context.WithValue(k.Context(), faultKey{}, f)
		ended := k.start(ctx, k.claim(string(step)), func(ctx context.Context, tx *core.Tx) error {
			f.isArmed.Store(true)
			return k.effect(string(step))(ctx, tx)
		})
		return await(k, "Process to return", ended)
	}
	if o := lose(sqlhook.CommitDone); o != (outcome{}) {
		k.Errorf("committed, and the answer is lost: %v, want it known", o)
	}
	k.effects(string(sqlhook.CommitDone), 1)
	k.isCopy(k.claim(string(sqlhook.CommitDone)))

	if o := lose(sqlhook.Commit); o.isNew || o.err == nil {
		k.Errorf("the connection is lost before the commit: %v, want an error", o)
	}
	k.effects(string(sqlhook.Commit), 0)
	k.isNew(k.claim(string(sqlhook.Commit)), k.effect(string(sqlhook.Commit)))
}

func endedTx(k *kit) {
	for _, commits := range []bool{true, false} {
		for _, result := range []error{nil, errPlanned} {
			key := fmt.Sprintf("commits %v, then %v", commits, result)
			o := k.process(k.claim(key), func(ctx context.Context, tx *core.Tx) error {
				end := tx.Rollback
				if commits {
					end = tx.Commit
				}
				if err := errors.Join(k.effect(key)(ctx, tx), end()); err != nil {
					return err
				}
				return result
			})
			told := errors.Is(o.err, deduplicator.ErrTxEnded)
			if o.isNew || o.err == nil || !errors.Is(o.err, result) && result != nil || told != commits {
				k.Errorf("%s: %v, want the handler's own error, and %v if it commits", key, o, deduplicator.ErrTxEnded)
			}
			if commits {
				k.isCopy(k.claim(key))
			} else {
				k.isNew(k.claim(key), k.effect(key))
			}
			k.effects(key, 1)
		}
	}
	o := k.process(k.claim("panic"), func(_ context.Context, tx *core.Tx) error {
		if err := tx.Commit(); err != nil {
			return err
		}
		panic(errPlanned)
	})
	if err, _ := o.panicked.(error); !errors.Is(err, deduplicator.ErrTxEnded) {
		k.Errorf("commits and panics: %v, want a panic with %v", o, deduplicator.ErrTxEnded)
	}
}

func ages(k *kit) {
	store := k.reopen(deduplicator.Retention(time.Hour))
	process := func(key string, age time.Duration) (bool, error) {
		claim := k.claim(key)
		claim.Published = time.Now().Add(-age)
		return core.StoreOf(store).Process(k.Context(), claim, k.effect(key))
	}
	if isNew, err := process("young", time.Minute); !isNew || err != nil {
		k.Errorf("a young message: new %v, error %v", isNew, err)
	}
	if isNew, err := process("young", 2*time.Hour); isNew || err != nil {
		k.Errorf("an old copy: new %v, error %v; want a copy", isNew, err)
	}
	if _, err := process("old", 2*time.Hour); !errors.Is(err, deduplicator.ErrTooOld) {
		k.Errorf("an old message: error %v, want %v", err, deduplicator.ErrTooOld)
	}
	unknown := core.Claim{Handler: k.handler, Key: "unknown"}
	if _, err := core.StoreOf(store).Process(k.Context(), unknown, k.effect("unknown")); !errors.Is(err, deduplicator.ErrTooOld) {
		k.Errorf("a message of unknown age: error %v, want %v", err, deduplicator.ErrTooOld)
	}

	// Its key goes when no copy would be accepted: after two hours, or three with Partitions.
	k.exec("UPDATE {processed_messages} SET processed_at = "+k.db.Dialect.FromNow(-3*time.Hour-time.Minute)+
		" WHERE consumer_name = ? AND message_key = ?", k.handler, "young")
	if deleted, err := store.Clean(k.Context(), k.handler); deleted != 1 || err != nil {
		k.Errorf("%d keys are deleted, want 1; error %v", deleted, err)
	}
}

// names are all different, but not to every collation, column width or encoding.
func names() []string {
	long := strings.Repeat("k", 10_000)
	hash := fmt.Sprintf("sha256:%x", sha256.Sum256([]byte(long)))
	return []string{
		"order-a", "Order-A", "cafe", "café", "cafe\u0301", "ß", "ss", "i", "ı", "😀", "😁", // letters that some take for one
		"a", "a ", " a", "a\t", "a\n", "a\u00a0", "a\u200b",
		"a\x00", "a\x00b", "\x00", "\xff", "\xfe", "\ufffd", "a\xc3",
		"1", "01", "1.0", "NULL", "%", "_", "\\", "'", `"`, "?", "$1",
		long[:254], long[:255], long[:256], long, long + "1", strings.Repeat("é", 127), strings.Repeat("é", 128),
		hash, strings.ToUpper(hash), "sha256:", // what could be taken for the stored form of another one
		"plumless", "buckeroo", "aca", "bab", // pairs with one CRC-32, and with one Adler-32
	}
}

func keys(k *kit) {
	claims := make(map[string]core.Claim)
	for i, name := range names() {
		claims[fmt.Sprint("key ", i)] = k.claim(name)
		claims[fmt.Sprint("handler ", i)] = core.Claim{Handler: name, Key: k.handler, Published: time.Now()}
	}
	for id, claim := range claims {
		k.isNew(claim, k.effect(id))
	}
	for id, claim := range claims {
		k.isCopy(claim)
		k.effects(id, 1)
	}
}

func content(k *kit) {
	with := func(key, fingerprint string) core.Claim {
		claim := k.claim(key)
		claim.Fingerprint = []byte(fingerprint)
		return claim
	}
	k.isNew(with("a", "one\x00\xff"), k.effect("a"))
	if o := k.process(with("a", "one"), k.effect("a")); !errors.Is(o.err, deduplicator.ErrConflict) {
		k.Errorf("other content: %v, want %v", o, deduplicator.ErrConflict)
	}
	k.isCopy(with("a", "one\x00\xff"))
	k.isCopy(k.claim("a")) // not compared
	k.effects("a", 1)

	k.isNew(k.claim("b"), k.effect("b"))
	k.isCopy(with("b", "one"))
}
