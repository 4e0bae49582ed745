package outbox_test

import (
	"database/sql"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/components/delay"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/producer"
)

// wrappers are an application's publishers that publish one by one. They differ in how they reach the next publisher.
var wrappers = map[string]func(t *testing.T, next message.Publisher) message.Publisher{
	"field": func(_ *testing.T, next message.Publisher) message.Publisher { return inField{next} },
	"function": func(_ *testing.T, next message.Publisher) message.Publisher {
		return fromFunction(func() message.Publisher { return next })
	},
	"package variable": func(t *testing.T, next message.Publisher) message.Publisher {
		publishersByTest.Store(t.Name(), next)
		return fromVariable(t.Name())
	},
	"adapter": func(_ *testing.T, next message.Publisher) message.Publisher {
		return adapter{send: func(topic string, msg *message.Message) error { return next.Publish(topic, msg) }}
	},
}

type inField struct{ message.Publisher }

func (p inField) Publish(topic string, messages ...*message.Message) error {
	return oneByOne(p.Publisher.Publish).Publish(topic, messages...)
}

type fromFunction func() message.Publisher

func (get fromFunction) Publish(topic string, messages ...*message.Message) error {
	return inField{get()}.Publish(topic, messages...)
}

func (fromFunction) Close() error { return nil }

var publishersByTest sync.Map

type fromVariable string

func (test fromVariable) Publish(topic string, messages ...*message.Message) error {
	next, _ := publishersByTest.Load(string(test))
	return inField{next.(message.Publisher)}.Publish(topic, messages...)
}

func (fromVariable) Close() error { return nil }

type adapter struct {
	send func(topic string, msg *message.Message) error
}

func (a adapter) Publish(topic string, messages ...*message.Message) error {
	for _, msg := range messages {
		if err := a.send(topic, msg); err != nil {
			return err
		}
	}
	return nil
}

func (adapter) Close() error { return nil }

type decorator func(t *testing.T, store *deduplicator.Store, next message.Publisher) message.Publisher

// decorators are those that an application can put around a publisher, and that pass each call on whole.
var decorators = map[string]decorator{
	"nothing": func(_ *testing.T, _ *deduplicator.Store, next message.Publisher) message.Publisher { return next },
	"ordering": func(_ *testing.T, _ *deduplicator.Store, next message.Publisher) message.Publisher {
		return ordering.NewPublisher(next, nil)
	},
	"producer": numbering,
	"producer around ordering": func(t *testing.T, store *deduplicator.Store, next message.Publisher) message.Publisher {
		return numbering(t, store, ordering.NewPublisher(next, nil))
	},
	"ordering around producer": func(t *testing.T, store *deduplicator.Store, next message.Publisher) message.Publisher {
		return ordering.NewPublisher(numbering(t, store, next), nil)
	},
	"Watermill's transform": func(t *testing.T, _ *deduplicator.Store, next message.Publisher) message.Publisher {
		return must(message.MessageTransformPublisherDecorator(func(*message.Message) {})(next))(t)
	},
}

func numbering(t *testing.T, store *deduplicator.Store, next message.Publisher) message.Publisher {
	return must(producer.New(t.Context(), store, "shop"))(t).Publisher(next, nil)
}

const (
	sweptOrders, sweptVersions = 60, 2 // orders, and outputs of each
	refusedOrder               = "37"
)

// refusingBroker refuses the outputs of one order, takes the others, and says so as the library's publishers do.
type refusingBroker struct {
	mu       sync.Mutex
	versions map[string][]string // by order, as they have arrived
}

func (b *refusingBroker) publisher() message.Publisher {
	b.versions = map[string][]string{}
	return routers.OwnPublisher(func(topic string, messages ...*message.Message) error {
		b.mu.Lock()
		defer b.mu.Unlock()
		failed := &ordering.PublishError{Topic: topic, Err: errRefused}
		for _, msg := range messages {
			if order, version, _ := strings.Cut(msg.UUID, "/"); order == refusedOrder {
				failed.Refused = append(failed.Refused, msg.UUID)
			} else {
				b.versions[order] = append(b.versions[order], version)
			}
		}
		if len(failed.Refused) > 0 {
			return failed
		}
		return nil
	})
}

func sweptOutputs() (outputs []*message.Message) {
	for version := range sweptVersions {
		for order := range sweptOrders {
			outputs = append(outputs, newMessage(fmt.Sprint(order, "/", version), fmt.Sprint(order)))
		}
	}
	return outputs
}

// wantHealthyOutputsInOrder waits until only the refused outputs are stored, and returns the number of duplicates.
func (b *refusingBroker) wantHealthyOutputsInOrder(t *testing.T, db *sql.DB) (duplicates int) {
	t.Helper()
	wait.Until(t, "the healthy outputs to leave the outbox", func() bool {
		return count(t, db, "SELECT COUNT(*) FROM output_messages") <= sweptVersions
	})
	b.mu.Lock()
	defer b.mu.Unlock()
	published := 0
	for order, versions := range b.versions {
		assert.True(t, slices.IsSorted(versions), "order %s has got the versions %v", order, versions)
		distinct := len(slices.Compact(slices.Clone(versions)))
		published, duplicates = published+distinct, duplicates+len(versions)-distinct
	}
	require.Equal(t, (sweptOrders-1)*sweptVersions, published, "outputs were deleted unsent")
	return duplicates
}

// relayThrough stores the outputs, and relays them.
func relayThrough(t *testing.T, db *sql.DB, store *deduplicator.Store, publisher message.Publisher) {
	outbox := deduplicator.NewOutbox(store, publisher, deduplicator.OutboxLogger(watermill.NopLogger{}))
	publish(t, db, outbox, "orders", sweptOutputs()...)
	startRelay(t, outbox)
}

// returnThrough lets a handler under the plugin return the outputs.
func returnThrough(t *testing.T, db *sql.DB, store *deduplicator.Store, publisher message.Publisher, decorators ...message.PublisherDecorator) {
	router, inputs := newRouter(t, store)
	router.AddPublisherDecorators(decorators...)
	router.AddHandler("billing", "in", inputs, "orders", publisher, func(*message.Message) ([]*message.Message, error) {
		return sweptOutputs(), nil
	})
	routers.Run(t, router)
	noError(t, inputs.Publish("in", newMessage("all", "all")))
	await(t, db, 1, "SELECT COUNT(*) FROM processed_messages")
}

func TestNoWrapperOfThePublisherLosesOutputs(t *testing.T) {
	t.Parallel()
	wrapperNames := slices.Sorted(maps.Keys(wrappers))
	for wrapper, wrap := range wrappers {
		run := func(name string, send func(*testing.T, *sql.DB, *deduplicator.Store, message.Publisher)) {
			t.Run(wrapper+"/"+name, func(t *testing.T) {
				inVirtualTime(t, func(t *testing.T, db *sql.DB) {
					var b refusingBroker
					send(t, db, openStore(t, db), wrap(t, b.publisher()))
					b.wantHealthyOutputsInOrder(t, db)
				})
			})
		}
		for row, name := range slices.Sorted(maps.Keys(decorators)) {
			if !slices.Contains(need.InTurn(row, wrapperNames), wrapper) {
				continue // In the short form, the decorators take the wrappers in turn.
			}
			decorate := decorators[name]
			run("relayed below "+name, func(t *testing.T, db *sql.DB, store *deduplicator.Store, wrapped message.Publisher) {
				relayThrough(t, db, store, decorate(t, store, wrapped))
			})
			run("returned below "+name, func(t *testing.T, db *sql.DB, store *deduplicator.Store, wrapped message.Publisher) {
				returnThrough(t, db, store, decorate(t, store, wrapped))
			})
		}
		t.Run(wrapper+"/as the Router's decorator", func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, db *sql.DB) {
				var b refusingBroker
				returnThrough(t, db, openStore(t, db), b.publisher(), func(next message.Publisher) (message.Publisher, error) {
					return wrap(t, next), nil
				})
				b.wantHealthyOutputsInOrder(t, db)
			})
		})
	}
}

func TestKnownDecoratorsCauseNoDuplicatesAfterARefusal(t *testing.T) {
	t.Parallel()
	for name, decorate := range decorators {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T, db *sql.DB) {
				b, store := new(refusingBroker), openStore(t, db)
				relayThrough(t, db, store, decorate(t, store, b.publisher()))
				assert.Zero(t, b.wantHealthyOutputsInOrder(t, db))
			})
		})
	}
}

// The plugin refuses a handler's publisher if it finds an outbox's publisher inside, so it must not look there.
func TestProducerAroundASharedPublisherServesAHandlerOfThePlugin(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		b, store := new(broker), openStore(t, db)
		outbox := deduplicator.NewOutbox(store, b)
		startRelay(t, outbox)
		router, inputs := newRouter(t, store)
		router.AddHandler("billing", "in", inputs, "orders", numbering(t, store, outbox.SharedPublisher()), echo)
		routers.Run(t, router)
		noError(t, inputs.Publish("in", newMessage("paid", "a")))
		assert.Equal(t, []string{"paid"}, b.await(t, 1))
	})
}

// The outbox schedules messages by the default of a delaying publisher that it finds, so it must not look there.
func TestDefaultOfADelayingPublisherBelowAProducerIsLeftToThatPublisher(t *testing.T) {
	inVirtualTime(t, func(t *testing.T, db *sql.DB) {
		b, store := new(broker), openStore(t, db)
		delaying := must(delay.NewPublisher(b, delay.PublisherConfig{
			DefaultDelayGenerator: func(delay.DefaultDelayGeneratorParams) (delay.Delay, error) {
				return delay.For(time.Hour), nil
			},
		}))(t)
		outbox := deduplicator.NewOutbox(store, numbering(t, store, delaying))
		publish(t, db, outbox, "orders", newMessage("paid", "a"))
		startRelay(t, outbox)
		assert.Equal(t, []string{"paid"}, b.await(t, 1))
	})
}
