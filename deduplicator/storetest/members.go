package storetest

import (
	"errors"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
)

func members(k *kit) {
	join := func(store *deduplicator.Store) *core.Member {
		k.Helper()
		member, err := core.StoreOf(store).Join(k.Context(), k.handler, "orders")
		k.must(err)
		return member
	}
	one, two := join(k.store), join(k.store)
	k.eventually("one of two instances to lead", func() bool { return one.IsLeader() != two.IsLeader() })
	if two.IsLeader() {
		one, two = two, one
	}
	other := k.reopen(deduplicator.Service("another service"))
	if _, err := core.StoreOf(other).Join(k.Context(), k.handler, "orders"); !errors.Is(err, deduplicator.ErrHandlerTaken) {
		k.Errorf("another service joins: error %v, want %v", err, deduplicator.ErrHandlerTaken)
	}
	one.Leave()
	k.eventually("the other instance to lead", two.IsLeader)
	two.Leave()
	join(other).Leave()
}

func suspects(k *kit) {
	claim := k.claim("a\x00")
	for _, want := range []int{1, 2, 3, 1} {
		if want == 1 {
			k.report(core.StoreOf(k.store).Clear(k.Context(), claim))
		}
		k.report(core.StoreOf(k.store).MarkSuspect(k.Context(), claim))
		if times, err := core.StoreOf(k.store).Crashes(k.Context(), claim); times != want || err != nil {
			k.Errorf("suspected %d times, want %d; error %v", times, want, err)
		}
	}
}
