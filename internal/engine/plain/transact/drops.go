package transact

import (
	"fmt"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill"

	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/text/quiet"
)

// dropShare counts the dropped events in each sample of a handler's finished messages.
type dropShare struct {
	finished, duplicates, stale atomic.Int64
	log                         quiet.Rate
}

const (
	dropSample = 100

	hintDuplicates = "a replay or a redelivery is harmless. But effects are missing if a projection is being rebuilt while " +
		"its keys remain, or if two services share this handler's name: see docs/operations/troubleshooting.md"
)

// countDrops logs a high share of duplicates or of stale events, which is the only sign of some mistakes that lose effects.
func (h *handler) countDrops(status executor.Status) {
	switch status {
	case executor.Duplicate:
		h.drops.duplicates.Add(1)
	case executor.Stale:
		h.drops.stale.Add(1)
	}
	if status.IsDurable() && h.drops.finished.Add(1)%dropSample == 0 {
		h.logDrops("Many events are dropped as duplicates", "duplicates", h.drops.duplicates.Swap(0), hintDuplicates)
		h.logDrops("Many events are dropped as stale", "stale", h.drops.stale.Swap(0), executor.HintStale)
	}
}

func (h *handler) logDrops(title, field string, count int64, hint string) {
	if count >= dropSample/2 && h.drops.log.Allow(title) {
		h.Logger.Info(title, watermill.LogFields{
			"handler": h.executor.Route.Handler, "topic": h.executor.Route.SubscribeTopic,
			field: fmt.Sprintf("%d of the last %d", min(count, dropSample), dropSample), "hint": hint,
		})
	}
}
