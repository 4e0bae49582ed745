package outbox

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Outbox is deduplicator.Outbox, and what sends the messages that a handler returns.
type Outbox struct {
	from      *Table
	name      string
	publisher message.Publisher
	logger    watermill.LoggerAdapter

	forgotten sync.Once // to run it?

	mu        sync.Mutex       // guards what follows
	published []Output         // not yet deleted
	last      map[string]int64 // the highest number of it, by entity
	left      time.Time        // when an output was last left to be sent later
	deleting  bool
	running   sync.WaitGroup
}

// New returns the outbox that is called name. A nil logger is that of the Router, or slog's default one.
func New(store Store, name string, publisher message.Publisher, logger watermill.LoggerAdapter) *Outbox {
	return &Outbox{from: store.OutputTable(), name: name, publisher: publisher, logger: logger, last: map[string]int64{}}
}

// Transaction is deduplicator.Transaction.
type Transaction interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	Commit() error
}

// Publish is deduplicator.Outbox.Publish.
func (o *Outbox) Publish(ctx context.Context, tx Transaction, topic string, messages ...*message.Message) error {
	tx = plain(tx)
	switch {
	case o.from == nil:
		return fmt.Errorf("%w: NewOutbox: store is nil", errs.ErrInvalidOption)
	case tx == nil || tx == (*sql.Tx)(nil):
		return fmt.Errorf("%w: outbox %q: the transaction is nil", errs.ErrInvalidOption, o.name)
	case topic == "":
		return fmt.Errorf("%w: outbox %q: the topic is empty", errs.ErrInvalidOption, o.name)
	}
	o.forgotten.Do(func() { time.AfterFunc(hanging, o.remind) })
	outputs := make([]Output, len(messages))
	for i, msg := range messages {
		if msg == nil {
			return fmt.Errorf("%w: outbox %q: message %d for topic %q is nil", errs.ErrInvalidOption, o.name, i+1, topic)
		}
		if err := StampKey(o.publisher, topic, msg); err != nil {
			if Stamps(o.publisher) { // otherwise a decorator may add what is missing
				return err
			}
		}
		outputs[i] = Output{Entity: msg.Metadata.Get(envelope.PartitionKey), Topic: topic, Message: msg}
	}
	for part := range parts(outputs) {
		query, args := o.insert(part, "")
		if _, err := tx.ExecContext(ctx, query, args...); err != nil {
			return fmt.Errorf("deduplicator: store messages for topic %q; the transaction must be one on the store's database: %w", topic, err)
		}
	}
	return nil
}

// plain returns the transaction that one of another library has embedded: that of Bun does not pass arguments on.
func plain(tx Transaction) Transaction {
	if v := reflect.Indirect(reflect.ValueOf(tx)); v.Kind() == reflect.Struct {
		if field := v.FieldByName("Tx"); field.IsValid() && field.CanInterface() {
			if embedded, ok := field.Interface().(*sql.Tx); ok {
				return embedded
			}
		}
	}
	return tx
}

// Publisher is deduplicator.Outbox.Publisher.
func (o *Outbox) Publisher() message.Publisher { return handlersPublisher{o} }

type handlersPublisher struct{ outbox *Outbox }

func (p handlersPublisher) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		tx, ok := sqldb.TxFromContext(msg.Context())
		if !ok {
			return fmt.Errorf("%w: outbox %q: the message does not have the context of a protected handler: set it, or use Outbox.Publish with your transaction", errs.ErrInvalidOption, p.outbox.name)
		}
		if err := p.outbox.Publish(msg.Context(), tx, topic, msg); err != nil {
			return err
		}
	}
	return nil
}

func (handlersPublisher) Close() error { return nil }

// IsForHandlers reports whether a publisher is one of [Outbox.Publisher]. Given to the Router, it would refuse what
// handlers return: their transactions have ended by then.
func IsForHandlers(publisher message.Publisher) bool {
	for publisher := range routerbind.Publishers(publisher) {
		if _, ok := publisher.(handlersPublisher); ok {
			return true
		}
	}
	return false
}

type stamping interface {
	StampKey(topic string, msg *message.Message) error
}

// Stamps reports whether a publisher itself gives messages their partition key.
func Stamps(publisher message.Publisher) bool {
	_, ok := publisher.(stamping)
	return ok
}

// StampKey lets a publisher give msg its partition key, if it is one that does so, or is around one: the
// key must be known when the message is stored, or its order would not be.
func StampKey(publisher message.Publisher, topic string, msg *message.Message) error {
	for publisher := range routerbind.Publishers(publisher) {
		if publisher, ok := publisher.(stamping); ok {
			return publisher.StampKey(topic, msg)
		}
	}
	return nil
}

// Plugin is deduplicator.Outbox.Plugin.
func (o *Outbox) Plugin(router *message.Router) error {
	if o.logger == nil {
		o.logger = router.Logger()
	}
	if router.Handlers()[o.name] != nil {
		return fmt.Errorf("%w: the router has a handler or outbox %q already; give this one another name with OutboxName", errs.ErrInvalidOption, o.name)
	}
	router.AddConsumerHandler(o.name, "", outboxHandler{o}, func(*message.Message) error { return nil })
	return nil
}

// outboxHandler is a subscriber without messages, whose subscription runs the outbox.
type outboxHandler struct{ outbox *Outbox }

// String is the name by which package middleware knows it.
func (outboxHandler) String() string { return SubscriberName }

// SubscriberName is the subscriber's name of a Router's handler that is an [Outbox].
const SubscriberName = "deduplicator.Outbox"

func (h outboxHandler) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	member, err := h.outbox.join(ctx)
	if err != nil {
		return nil, err
	}
	messages := make(chan *message.Message)
	go func() {
		defer close(messages)
		defer h.outbox.leave(member)
		h.outbox.Relay(ctx, member)
	}()
	return messages, nil
}

// Close does nothing: the Router ends the subscription's context and waits for its channel.
func (outboxHandler) Close() error { return nil }

// Run is deduplicator.Outbox.Run.
func (o *Outbox) Run(ctx context.Context) error {
	member, err := o.join(ctx)
	if err != nil { // also logged: nothing would be sent, and many forget to look at it
		o.logger.Error("Outbox does not run", err, watermill.LogFields{"outbox": o.name})
		return err
	}
	defer o.leave(member)
	o.Relay(ctx, member)
	return nil
}

func (o *Outbox) join(ctx context.Context) (*membership.Member, error) {
	if o.logger == nil {
		o.logger = watermill.NewSlogLogger(nil)
	}
	switch {
	case o.from == nil:
		return nil, fmt.Errorf("%w: NewOutbox: store is nil", errs.ErrInvalidOption)
	case o.publisher == nil:
		return nil, fmt.Errorf("%w: NewOutbox: publisher is nil", errs.ErrInvalidOption)
	case o.name == "":
		return nil, fmt.Errorf("%w: OutboxName: name is empty", errs.ErrInvalidOption)
	}
	if other, runs := o.from.outboxes.LoadOrStore(o.name, o); runs && other != o {
		return nil, fmt.Errorf("%w: this process runs another outbox %q, which would send the messages of both: give this one another name with OutboxName", errs.ErrInvalidOption, o.name)
	}
	member, err := o.from.registry.Join(ctx, o.name, "")
	if err != nil {
		o.from.outboxes.Delete(o.name)
	}
	return member, err
}

// leave takes back join.
func (o *Outbox) leave(member *membership.Member) {
	member.Leave()
	o.from.outboxes.Delete(o.name)
}

// remind is called some time after the first message was stored.
func (o *Outbox) remind() {
	ctx, cancel := context.WithTimeout(context.Background(), claimTimeout) //nolint:forbidigo // that of Publish has ended
	defer cancel()
	all, err := o.from.registry.Instances(ctx)
	runs := func(i membership.Instance) bool { return i.Handler == sqldb.EncodeKey(o.name) && i.Alive() }
	if err == nil && !slices.ContainsFunc(all, runs) {
		cmp.Or(o.logger, watermill.NewSlogLogger(nil)).Error("Messages are stored, and no instance sends them: add router.AddPlugin(outbox.Plugin), or call outbox.Run",
			errors.New("outbox does not run"), watermill.LogFields{"outbox": o.name})
	}
}

// page is how many outputs are stored or read with one statement.
const page = 100

// Sent notes that this process has published outputs, which are then deleted off the way of
// the messages, many at a time. Until then an output of the same entity may follow at once.
func (o *Outbox) Sent(ctx context.Context, outputs ...Output) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, out := range outputs {
		o.last[out.Entity] = max(o.last[out.Entity], out.Number)
	}
	o.published = append(o.published, outputs...)
	if !o.deleting && len(outputs) > 0 {
		o.deleting = true
		o.running.Go(func() { o.deletePublished(ctx) })
	}
}

// Release notes that this process does not publish outputs itself: the outbox does it, soon.
func (o *Outbox) Release(ctx context.Context, outputs ...Output) {
	if len(outputs) > 0 { // an error means that it takes a few seconds more
		o.mu.Lock()
		o.left = time.Now()
		o.mu.Unlock()
		db := o.from.db
		query := db.Dialect.ChangeRows("{output_messages}", "number", "due_at = "+db.Dialect.FromNow(0))
		_ = o.change(ctx, &sqldb.Statement{Text: db.Bind(query)}, outputs)
	}
}

// collect is how long published outputs wait for others that are deleted with them. When the
// process dies meanwhile, they are sent again.
const collect = 100 * time.Millisecond

// deletePublished ends when nothing is left.
func (o *Outbox) deletePublished(ctx context.Context) {
	for {
		time.Sleep(collect) //nolint:forbidigo // the end of the subscription waits for it
		o.mu.Lock()
		batch := o.published
		o.published = nil
		o.deleting = len(batch) > 0
		o.mu.Unlock()
		if len(batch) == 0 {
			return
		}
		o.forget(ctx, batch)
		o.mu.Lock()
		for _, out := range batch {
			if o.last[out.Entity] == out.Number {
				delete(o.last, out.Entity)
			}
		}
		o.mu.Unlock()
	}
}

// Wait returns when the outputs that [Outbox.Sent] was told of are deleted.
func (o *Outbox) Wait() { o.running.Wait() }

// forget deletes outputs that were published.
func (o *Outbox) forget(ctx context.Context, outputs []Output) bool {
	err := o.change(ctx, &o.from.claims.forget, outputs)
	if err != nil {
		o.logger.Error("Can't delete published outputs; they may be sent again", err, watermill.LogFields{"outbox": o.name})
	}
	return err == nil
}

// change runs query for the numbers of outputs, even if ctx has ended.
func (o *Outbox) change(ctx context.Context, query *sqldb.Statement, outputs []Output) error {
	ctx = context.WithoutCancel(ctx)
	for part := range slices.Chunk(outputs, listed) {
		numbers := make([]int64, len(part))
		for i, out := range part {
			numbers[i] = out.Number
		}
		err := sqldb.Retry(ctx, claimTimeout, func() error {
			ctx, cancel := context.WithTimeout(ctx, claimTimeout)
			defer cancel()
			_, err := query.Exec(ctx, o.from.db.DB, o.from.db.Dialect.Numbers(numbers))
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// lastSent is the number up to which this process has published what is stored of an entity.
func (o *Outbox) lastSent(entity string) int64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	if time.Since(o.left) < publishing { // it may have a lower number than one that was stored at the same time and is published
		return 0
	}
	return o.last[entity]
}
