package kafkashard

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

const (
	stallInterval = 30 * time.Second

	// hangsAfter exceeds the brokers' default transaction.max.timeout.ms. A healthy transaction can last that long.
	hangsAfter = 16 * time.Minute
)

var (
	errNoLeader = errors.New("its leader does not respond: check the brokers and the network")
	errHanging  = errors.New("its records cannot be fetched, as behind an open transaction: run kafka-transactions find-hanging")
)

// watchStalls reports partitions of this member that the brokers do not deliver, until ctx ends. It judges by what was
// fetched, because the group's offset also stands still while a handler is slow, waits or is paused.
func (m *member) watchStalls(ctx context.Context) {
	type progress struct {
		next             int64
		responded, moved time.Time
	}
	defer m.SetStall(nil)
	var known map[int32]progress
	for async.Pause(ctx, async.Jitter(stallInterval)) {
		numbers := slices.Sorted(maps.Keys(m.poller.leaders(m.client)))
		var ends, nexts map[int32]int64
		if len(numbers) > 0 {
			ends, nexts = listOffsets(ctx, m.monitor.client, m.topic, numbers, latest), m.monitor.fetchOffsets(ctx, numbers)
		}
		paused, last, now := m.client.PauseFetchPartitions(nil)[m.topic], known, time.Now()
		known = map[int32]progress{}
		var stalls error
		for _, number := range numbers {
			p, isKnown := last[number]
			if next, hasResponded := nexts[number]; hasResponded || !isKnown {
				if !isKnown || next != p.next || next >= ends[number] || slices.Contains(paused, number) {
					p.moved = now
				}
				p.next, p.responded = next, now
			}
			switch known[number] = p; {
			case now.Sub(p.responded) > prefetch.StallAfter:
				stalls = errors.Join(stalls, fmt.Errorf("topic %q, partition %d: %w", m.topic, number, errNoLeader))
			case now.Sub(p.moved) > hangsAfter:
				stalls = errors.Join(stalls, fmt.Errorf("topic %q, partition %d: %w", m.topic, number, errHanging))
			}
		}
		if ctx.Err() == nil {
			m.SetStall(stalls)
		}
	}
}
