// Package storecaller calls every method that deduplicator.Store had at the baseline and reads the results, without
// importing an internal package. It is only compiled. Do not adapt it to a change: it stands for a user's program.
package storecaller

import (
	"context"
	"database/sql"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
)

func are[T any](...T)                {}
func must[T any](value T, _ error) T { return value }

// argumentOf and txOf obtain values of types that a program cannot name.
func argumentOf[T any](func(context.Context, T) error) (value T) { return }
func txOf[C, T any](func(context.Context, C, func(context.Context, T) error) (bool, error)) (tx T) {
	return
}
func sliceOf[T any](values ...T) []T { return values }

func Monitor(ctx context.Context, store *deduplicator.Store) {
	for _, b := range must(store.Backlogs(ctx)) {
		are[string](b.Handler)
		are[int64](b.Held[deduplicator.Failed], b.Outputs)
		are[time.Duration](b.HeldAge, b.OutputAge)
	}
	for _, i := range must(store.Instances(ctx)) {
		are[string](i.Name, i.Handler, i.Service, i.Topic, i.Host, i.Report.Host, i.Waiting)
		are[time.Time](i.Began, i.Last, i.WaitsSince)
		are[time.Duration](i.Age, i.Clock, must(store.CleaningBehind(ctx, i)))
		are[int](i.Minutes[0], i.Copies, i.MaxOpen, i.PoolWaits)
		are[bool](i.Hangs, i.Alive())
	}
}

func Lead(ctx context.Context, store *deduplicator.Store) {
	member := must(store.Join(ctx, "stock", "orders"))
	defer member.Leave()
	are[string](member.OtherTopic)
	are[bool](member.Leads(), member.Careful(), member.Away(), store.Cleans())
	are[func() bool](member.IfSlow(time.Second, ctx.Err))
	member.Waits(ctx.Err(), time.Second)
	member.Done(true)
	are[int64](must(store.Clean(ctx, "stock")))
}

func Retry(ctx context.Context, store *deduplicator.Store) {
	for _, h := range append(must(store.Due(ctx, "stock", 1)), must(store.HeldOf(ctx, "stock", "order-1", 1))...) {
		are[int64](h.ID, h.Position)
		are[string](h.Handler, h.Key, h.Topic, h.Entity, h.Error)
		are[deduplicator.Reason](h.Reason)
		are[operate.Try](h.Tries...)
		are[*message.Message](h.Message)

		claim := argumentOf(store.Clear)
		claim.Handler, claim.Key, claim.Fingerprint, claim.Held = h.Handler, h.Key, []byte{}, &h
		claim.Published = must(store.PublishedAt(h.Message))
		claim.Guarded, claim.GuardArgs = store.Guarded("SELECT ?"), []any{1}
		are[int](h.Attempts, must(store.Suspect(ctx, claim)))
		are[bool](must(store.Process(ctx, claim, nil)), must(store.Recorded(ctx, sliceOf(claim)))[0])
		are[error](store.ProcessGroup(ctx, sliceOf(claim), nil), store.Hold(ctx, claim, h, time.Second),
			store.Identify(ctx, claim, h), store.Postpone(ctx, h, time.Second, time.Second),
			store.Drop(ctx, h), store.Clear(ctx, claim))

		tx := txOf(store.Process)
		are[*sql.Tx](tx.Tx)
		are[context.Context](tx.Context(ctx, &claim))
		are[bool](tx.Admitted(), must(tx.OnHold(ctx, h.Entity)), must(tx.AnyOnHold(ctx, []string{h.Entity}))[0])
		are[error](tx.Wake(ctx, h.Entity), tx.Trail(ctx), tx.Store(ctx, nil, nil))
		tx.IfEnded(func(context.Context, *sql.Tx) error { return nil })
	}
}

func Query(ctx context.Context, store *deduplicator.Store) {
	db := store.Database()
	are[*sql.DB](db.DB)
	are[deduplicator.Dialect](db.Dialect)
	are[string](db.Prefix, db.Table("trail"), db.Bind("SELECT ?"), db.Dialect.Now(), store.Guarded("SELECT 1").Text)
	are[time.Time](must(db.Now(ctx)))
	are[error](db.Write(ctx, "DELETE FROM {trail}"), db.PingContext(ctx))
}
