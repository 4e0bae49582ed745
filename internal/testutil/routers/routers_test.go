package routers_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
)

// slowPublisher delays the end of its handler, because it needs a second to close.
type slowPublisher struct {
	message.Publisher
	isClosed bool
}

func (p *slowPublisher) Close() error {
	time.Sleep(time.Second)
	p.isClosed = true
	return nil
}

func TestHandlersMayStopAtDifferentVirtualTimes(t *testing.T) {
	t.Parallel()
	slow := new(slowPublisher)
	synctest.Test(t, func(t *testing.T) {
		router, broker := message.NewDefaultRouter(nil), gochannel.NewGoChannel(gochannel.Config{}, nil)
		router.AddHandler("quick", "orders", broker, "copies", broker, message.PassthroughHandler)
		router.AddHandler("slow", "orders", broker, "copies", slow, message.PassthroughHandler)
		routers.Run(t, router)
	})
	assert.True(t, slow.isClosed)
}
