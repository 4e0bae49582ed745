package amqpshard

import (
	"slices"
	"sync"

	amqp "github.com/rabbitmq/amqp091-go"
)

// acks sends the acks and nacks of one channel, whose deliveries may finish in any order. It combines the acks that
// no unfinished delivery precedes into a cumulative one, and sends the others singly.
type acks struct {
	ch       amqp.Acknowledger
	finished chan verdict
	stopping chan struct{}
	sending  sync.WaitGroup

	highest    uint64   // The broker numbers a channel's deliveries from 1, without gaps.
	unfinished []uint64 // The tags below highest, ascending. There are fewer than the prefetch.
}

type verdict struct {
	tag           uint64
	nack, requeue bool
}

// startAcks returns acks whose methods do not block for a consumer with this prefetch.
func startAcks(ch amqp.Acknowledger, prefetch int) *acks {
	a := &acks{ch: ch, finished: make(chan verdict, prefetch), stopping: make(chan struct{})}
	a.sending.Go(func() {
		for {
			select {
			case first := <-a.finished:
				a.send(a.pending(first))
			case <-a.stopping:
				a.send(a.pending())
				return
			}
		}
	})
	return a
}

func (a *acks) ack(tag uint64)                { a.add(verdict{tag: tag}) }
func (a *acks) nack(tag uint64, requeue bool) { a.add(verdict{tag: tag, nack: true, requeue: requeue}) }

func (a *acks) add(v verdict) {
	select {
	case a.finished <- v:
	case <-a.stopping: // Closing the channel requeues it.
	}
}

// stop sends what is pending.
func (a *acks) stop() {
	close(a.stopping)
	a.sending.Wait()
}

func (a *acks) pending(batch ...verdict) []verdict {
	for range len(a.finished) {
		batch = append(batch, <-a.finished)
	}
	return batch
}

// send ignores errors, because each closes the channel, which its reader notices.
func (a *acks) send(batch []verdict) {
	for _, v := range batch {
		a.finish(v.tag)
	}
	var cumulative uint64
	for _, v := range batch {
		switch {
		case v.nack:
			_ = a.ch.Nack(v.tag, false, v.requeue)
		case len(a.unfinished) > 0 && v.tag > a.unfinished[0]:
			_ = a.ch.Ack(v.tag, false)
		default:
			cumulative = max(cumulative, v.tag)
		}
	}
	if cumulative > 0 { // It goes last, or it would cover a nacked delivery.
		_ = a.ch.Ack(cumulative, true)
	}
}

func (a *acks) finish(tag uint64) {
	if i, found := slices.BinarySearch(a.unfinished, tag); found {
		a.unfinished = slices.Delete(a.unfinished, i, i+1)
	}
	for skipped := a.highest + 1; skipped < tag; skipped++ {
		a.unfinished = append(a.unfinished, skipped)
	}
	a.highest = max(a.highest, tag)
}
