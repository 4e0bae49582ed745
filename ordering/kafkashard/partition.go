package kafkashard

import (
	"context"
	"sync"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
)

// partition buffers the records of an assigned partition, and marks their offsets as they are acknowledged.
type partition struct {
	queue    *prefetch.Queue[buffered]
	client   *kgo.Client
	topic    string
	number   int32
	name     map[string][]int32 // as the client's pause and resume calls take it
	maxBytes int

	release func() // ends delivery after the running handlers
	lose    func() // ends delivery at once
	done    chan struct{}

	mu     sync.Mutex // guards what follows
	bytes  int        // of unacknowledged records
	paused bool
	marker *kgo.Record // a transaction marker that follows all buffered records
}

// buffered is a record until its offset is marked.
type buffered struct {
	record *kgo.Record // nil once it is acknowledged ahead of an earlier one
	offset int64
	epoch  int32
}

// begin starts delivering the records of a partition.
func (m *member) begin(number int32) *partition {
	ctx, lose := context.WithCancel(m.values)
	released := make(chan struct{})
	p := &partition{
		client: m.client, topic: m.topic, number: number,
		name: map[string][]int32{m.topic: {number}}, maxBytes: m.prefetchBytes,
		release: func() { close(released) }, lose: lose, done: make(chan struct{}),
	}
	p.queue = prefetch.NewQueue(m.Subscription, func(b buffered) *message.Message { return toMessage(b.record) }, p.acked)
	p.queue.Finished = p.finished
	p.queue.Context = func(ctx context.Context, b buffered) context.Context {
		return withPosition(ctx, number, b.record.Key)
	}
	go func() {
		defer close(p.done)
		defer lose()
		p.queue.Run(ctx, released)
		p.client.ResumeFetchPartitions(p.name) // The partition may be assigned again.
	}()
	return p
}

func (p *partition) add(fetched []*kgo.Record) {
	p.mu.Lock()
	defer p.mu.Unlock()
	records := make([]buffered, 0, len(fetched))
	for _, r := range fetched {
		if r.Attrs.IsControl() {
			p.marker = r
			continue
		}
		p.marker = nil
		p.bytes += recordSize(r)
		records = append(records, buffered{record: r, offset: r.Offset, epoch: r.LeaderEpoch})
	}
	p.passMarker()
	if !p.paused && p.bytes > p.maxBytes {
		p.paused = true
		p.client.PauseFetchPartitions(p.name)
	}
	p.queue.Add(records...)
}

// acked is called in offset order, so no offset is marked past an unfinished record.
func (p *partition) acked(b buffered) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if b.record == nil {
		p.client.MarkCommitRecords(&kgo.Record{Topic: p.topic, Partition: p.number, Offset: b.offset, LeaderEpoch: b.epoch})
		return
	}
	p.client.MarkCommitRecords(b.record)
	p.free(b.record)
	p.passMarker()
}

// finished keeps only the offset of a record that has overtaken an earlier one.
func (p *partition) finished(b buffered) buffered {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.free(b.record)
	b.record = nil
	return b
}

// free takes a record out of the byte limit.
func (p *partition) free(r *kgo.Record) {
	p.bytes -= recordSize(r)
	if p.paused && p.bytes <= p.maxBytes/4*3 {
		p.paused = false
		p.client.ResumeFetchPartitions(p.name)
	}
}

// passMarker moves the offset past a trailing transaction marker. Otherwise the marker would count as lag, and as an
// unread record when it expires.
func (p *partition) passMarker() {
	if p.marker != nil && p.bytes == 0 {
		p.client.MarkCommitRecords(p.marker)
		p.marker = nil
	}
}

// What a record and each of its headers occupy beyond their contents, in bytes.
const recordOverhead, headerOverhead = 200, 40

// recordSize estimates the memory that a record occupies. It is never 0.
func recordSize(r *kgo.Record) int {
	size := recordOverhead + len(r.Key) + len(r.Value)
	for _, header := range r.Headers {
		size += headerOverhead + len(header.Key) + len(header.Value)
	}
	return size
}
