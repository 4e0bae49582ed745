package consumer

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/engine/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/scheduler"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/poll"
	"github.com/watermillidempotent/watermill-idempotent/internal/text"
	"github.com/watermillidempotent/watermill-idempotent/internal/text/quiet"
)

const (
	// pollInterval is how often the table of held messages is read while none of them can run, or while none finishes.
	pollInterval = poll.Interval

	// Due messages are read in pages. The next page is read when the last one is half done. Pages grow while they are used up
	// quickly, so that a fast handler needs few queries, and a slow one does not work from rows that were read long ago.
	minHeldPage = 16
	maxHeldPage = 256

	// These bound the held messages that wait in memory. Manual retries may exceed the bounds by one page and by another
	// maxHeldBytes.
	maxHeldMessages = 2 * maxHeldPage
	maxHeldBytes    = 16 << 20
)

// heldSource feeds due held messages to the scheduler, in order per entity. It belongs to the event loop.
type heldSource struct {
	consumer  *consumer
	scheduler *scheduler.Scheduler[*delivery]

	// queryCtx ends with the subscription. messageCtx ends DrainTimeout later, so that running handlers can finish.
	queryCtx   context.Context //nolint:containedctx // It spans the life of the source.
	messageCtx context.Context //nolint:containedctx // Likewise.
	cancel     func()

	enabled   bool
	scanner   *heldstore.DueScanner           // Nil while another instance retries held messages.
	active    map[heldstore.QueueID]*delivery // For each lane in memory, the first of the messages that were read together.
	bytes     int
	manual    int // Manual retries among the active messages.
	followers int

	watch    *poll.Watch // Sleeps while no held message is due.
	polled   chan heldPoll
	polling  bool
	lastPoll time.Time
	draining bool // The last poll has found messages.
	page     int
	errorLog quiet.Rate
}

// heldQuery says what a poll reads.
type heldQuery struct {
	scanner *heldstore.DueScanner
	limit   int
	busy    map[heldstore.QueueID]*delivery

	findRequests bool // Also check whether an operator has requested the retry of a message that waits in memory.
	onlyManual   bool // Memory has room only for manual retries.
}

// heldPoll is the result of a heldQuery.
type heldPoll struct {
	due       []heldstore.Message
	requested []int64 // The ids of the latest manual retries.
	isIdle    bool    // Nothing is due.
}

func newHeldSource(ctx context.Context, c *consumer, s *scheduler.Scheduler[*delivery]) *heldSource {
	queryCtx, cancelQueries := context.WithCancel(ctx)
	messageCtx, cancelMessages := context.WithCancel(context.WithoutCancel(ctx))
	stopDrain := context.AfterFunc(ctx, func() {
		async.Pause(messageCtx, DrainTimeout)
		cancelMessages()
	})
	return &heldSource{
		consumer: c, scheduler: s, queryCtx: queryCtx, messageCtx: messageCtx,
		cancel: func() { stopDrain(); cancelQueries(); cancelMessages() },
		active: map[heldstore.QueueID]*delivery{}, polled: make(chan heldPoll, 1), lastPoll: time.Now(), page: minHeldPage,
		watch: heldstore.WatchDue(c.config.Execution.Store.Jobs().Poller, c.executor.Route.Handler),
	}
}

func (h *heldSource) close() {
	h.cancel()
	h.watch.Wake()
	if h.polling {
		<-h.polled
	}
}

func (h *heldSource) setEnabled(enabled bool) {
	h.enabled = enabled
	if !enabled {
		h.reset()
	}
}

// reset forgets the messages that have not started. They stay due in the table.
func (h *heldSource) reset() {
	h.scanner, h.draining = nil, false
	h.watch.Wake()
	for _, d := range h.active {
		h.scheduler.Revoke(d.source)
	}
}

// pollNow makes the next call of poll read the table.
func (h *heldSource) pollNow() { h.lastPoll = time.Time{} }

// poll starts a query if there is room for more messages. It returns when it wants to be called again.
func (h *heldSource) poll(now time.Time) (again time.Time) {
	if h.polling || !h.enabled {
		return time.Time{}
	}
	hasRoom := len(h.active) < maxHeldMessages && h.bytes < maxHeldBytes
	isHungry := h.draining && hasRoom && len(h.active) <= h.page/2+minHeldPage
	isTime := now.Sub(h.lastPoll) >= pollInterval
	if !isHungry && !isTime {
		return h.lastPoll.Add(pollInterval)
	}
	h.lastPoll, h.page = now, min(2*h.page, maxHeldPage)
	if isTime {
		h.page = minHeldPage
		h.scheduler.SetSlots(h.slots())
	}

	e := h.consumer.executor
	if !h.consumer.routerStarted.Load() || !h.consumer.member.RetriesTopic(e.Route.SubscribeTopic) {
		h.reset()
		return now.Add(pollInterval)
	}
	if h.scanner == nil {
		h.scanner = e.Policy.Store.Held().NewDueScanner(e.Route.Handler)
		h.scanner.AcceptTopic = h.consumer.member.RetriesTopic
	}
	hasRoomForManual := h.manual < minHeldPage && h.bytes < 2*maxHeldBytes
	if (hasRoom || hasRoomForManual) && !h.watch.Asleep() {
		h.polling = true
		go h.query(heldQuery{
			scanner: h.scanner, limit: h.page, busy: maps.Clone(h.active),
			findRequests: isTime && len(h.active) > 0, onlyManual: !hasRoom,
		})
	}
	return now.Add(pollInterval)
}

// slots returns how many transactions can make progress at a time. It follows the pool's size, which may change.
func (h *heldSource) slots() int {
	store := h.consumer.config.Execution.Store
	if store.Database().Dialect == sqldb.SQLite {
		// SQLite has one write lock, for which all other transactions wait.
		return 1
	}
	return store.MaxTransactions()
}

// query reads the due messages and sends them to h.polled. It runs on its own goroutine.
func (h *heldSource) query(q heldQuery) {
	ctx, cancel := context.WithTimeout(h.queryCtx, queryTimeout)
	defer cancel()
	var result heldPoll
	var requestsErr, dueErr error
	if e := h.consumer.executor; q.findRequests {
		result.requested, requestsErr = e.Policy.Store.Held().ManualRetries(ctx, e.Route.Handler, maxHeldPage)
	}
	if q.onlyManual {
		q.limit = min(q.limit, len(result.requested))
	}
	isBusy := func(id int64, entity string) bool { return q.busy[heldstore.QueueOf(id, entity)] != nil }
	result.due, dueErr = q.scanner.Next(ctx, q.limit, isBusy)
	result.isIdle = q.scanner.Idle()
	if q.onlyManual {
		result.due = slices.DeleteFunc(result.due, func(held heldstore.Message) bool { return !held.Manual })
	}
	err := errors.Join(requestsErr, dueErr)
	if h.consumer.isWorthLogging(h.queryCtx, err) && h.errorLog.Allow(text.Cause(err.Error())) {
		h.consumer.config.Logger.Error("Can't read held messages", err, h.consumer.fields())
	}
	h.polled <- result
}

func (h *heldSource) accept(result heldPoll) {
	for _, d := range h.active {
		if held := d.input.Held; !held.Manual && slices.Contains(result.requested, held.ID) {
			// An operator has requested this message. Forget it, so that the next poll reads it again as a manual retry.
			h.scheduler.Revoke(d.source)
		}
	}
	h.polling = false
	h.draining = false
	if result.isIdle && h.scanner != nil {
		h.watch.Sleep()
	} else {
		h.watch.Wake()
	}
	for i := range result.due {
		h.draining = h.add(result.due[i:i+1]) || h.draining
	}
}

// add gives the next messages of one lane to the scheduler. It reports whether they were this instance's to retry.
func (h *heldSource) add(messages successors) bool {
	first := &messages[0]
	lane := heldstore.QueueOf(first.ID, first.Entity)
	if h.scanner == nil || h.active[lane] != nil || !h.consumer.member.RetriesTopic(first.Topic) {
		return false
	}
	queue := &source{Origin: scheduler.Held}
	if first.Manual {
		queue.Origin = scheduler.Manual
	}
	messages = h.fitting(messages)
	for i, held := range messages {
		// Run the message only if its row is unchanged. While it waits in memory, another instance may retry it, or a
		// resend may replace it.
		held.IfUnchanged = true
		d := newDelivery(h.messageCtx, executor.HeldInput(&held))
		d.task.Attempts, d.task.Retries, d.task.Cause = d.input.FailedAttempts(), held.Attempts+1, d.input.Cause()
		d.source, d.size, d.input.Follows = queue, sizeOf(held.Message), i > 0
		if i == 0 {
			h.active[lane] = d
		}
		if i == len(messages)-1 {
			d.laneRead = min(h.consumer.config.Scheduling.MaxBatch, max(firstLaneRead, 2*len(messages)))
		}
		h.count(d, 1)
		h.scheduler.Add(queue, &d.task)
	}
	return true
}

func (h *heldSource) remove(d *delivery) {
	if held := d.input.Held; d.source.Len() == 0 {
		delete(h.active, heldstore.QueueOf(held.ID, held.Entity))
	}
	h.count(d, -1)
}

// count updates the totals of held messages in memory. Sign is 1 to add d, and -1 to subtract it.
func (h *heldSource) count(d *delivery, sign int) {
	h.bytes += sign * d.size
	switch {
	case d.input.Follows:
		h.followers += sign
	case d.input.Held.Manual:
		h.manual += sign
	}
}

func sizeOf(msg *message.Message) int {
	size := len(msg.UUID) + len(msg.Payload)
	for field, value := range msg.Metadata {
		size += len(field) + len(value)
	}
	return size
}

// Once the first message of a lane is done, the messages that were held only to wait for it run at once, without a
// poll. With Groups they share transactions, or a busy entity would never catch up.

const (
	// firstLaneRead is how many of a lane's next messages are read at first. The number doubles while they succeed.
	firstLaneRead = 8

	// maxFollowers bounds the messages in memory that are not the first of their lane. Such messages are added only while
	// at most half of maxHeldBytes is in use.
	maxFollowers = 4096
)

// successors are the next held messages of a lane, in order.
type successors []heldstore.Message

// findSuccessors reads the held messages that follow d in its lane, unless some of them are already in memory.
func (w *worker) findSuccessors(d *delivery) {
	held := d.input.Held
	if held.Entity == "" || d.laneRead == 0 {
		return
	}
	next, err := w.executor.Policy.Store.Held().Lane(w.watchdog.ctx, held.Handler, held.Entity, d.laneRead)
	if err != nil {
		// The error can be ignored, because a later poll finds these messages.
		return
	}
	waitsForMore := func(m heldstore.Message) bool { return m.Parked || !m.Reason.OutOfTurn() }
	if end := slices.IndexFunc(next, waitsForMore); end >= 0 {
		next = next[:end]
	}
	d.successors = next
}

// fitting returns the leading messages of a lane that may be kept in memory, at least one.
func (h *heldSource) fitting(messages successors) successors {
	bytes, member := h.bytes, h.consumer.member
	for i, held := range messages {
		bytes += sizeOf(held.Message)
		isFull := h.followers+i > maxFollowers || bytes > maxHeldBytes/2
		if i > 0 && (isFull || !member.RetriesTopic(held.Topic)) {
			return messages[:i]
		}
	}
	return messages
}
