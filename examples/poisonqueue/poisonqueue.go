// Package poisonqueue repairs a poison queue from Go, for a correction that the command poisoned cannot express. See
// docs/operations/poison-queue.md.
package poisonqueue

import (
	"bytes"
	"context"
	"log"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

// RequeueInEuros corrects and requeues the dead letters whose producer wrote a currency's sign instead of its code. The
// URL and the config are those that the service passes to broker.Open.
func RequeueInEuros(ctx context.Context, url string, config broker.Config, poisonTopic string) (requeued int, err error) {
	queue, err := broker.NewPoisonQueue(url, config, poisonTopic, broker.PoisonOptions{
		Notice: func(text string) { log.Print(text) },
	})
	if err != nil {
		return 0, err
	}
	sign, code := []byte(`"currency":"€"`), []byte(`"currency":"EUR"`)
	hasSign := func(letter broker.DeadLetter) bool { return bytes.Contains(letter.Message.Payload, sign) }
	return queue.Requeue(ctx, hasSign, broker.RepairOptions{
		Correct: func(msg *message.Message) { msg.Payload = bytes.ReplaceAll(msg.Payload, sign, code) },
		Report: func(letter broker.DeadLetter, err error) {
			if err != nil {
				log.Printf("%q stays: %v", letter.Message.UUID, err)
			}
		},
	})
}
