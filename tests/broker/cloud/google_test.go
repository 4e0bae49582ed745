package cloud_test

import (
	"strings"
	"sync/atomic"
	"testing"

	"cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"cloud.google.com/go/pubsub/v2/pstest"
	"github.com/ThreeDotsLabs/watermill-googlecloud/v2/pkg/googlecloud"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"
	"google.golang.org/api/option"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/app"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/contract"
)

const project = "test"

// google is a set-up of watermill-googlecloud on pstest.
type google struct {
	ordering, resumes bool
	reactors          []pstest.ServerReactorOption
}

func (g google) open(t *testing.T, _ ...string) contract.PubSub {
	server := pstest.NewServerWithAddress("127.0.0.1:0", g.reactors...)
	contract.CloseAtEnd(t, server)
	connect := func() []option.ClientOption { // A client that is given a connection looks for no credentials.
		plainText := grpc.WithTransportCredentials(insecure.NewCredentials())
		conn := testdb.Must(grpc.NewClient("passthrough:///"+server.Addr, plainText, grpc.WithNoProxy()))(t)
		return []option.ClientOption{option.WithGRPCConn(conn), option.WithoutAuthentication()}
	}
	return contract.PubSub{
		Publisher: func() (message.Publisher, error) {
			config := googlecloud.PublisherConfig{ProjectID: project, ClientOptions: connect()}
			if g.ordering {
				config.EnableMessageOrdering, config.EnableMessageOrderingAutoResumePublishOnError = true, g.resumes
				config.Marshaler = googlecloud.NewOrderingMarshaler(func(_ string, msg *message.Message) (string, error) {
					return app.Entity(msg)
				})
			}
			return googlecloud.NewPublisher(config, nil)
		},
		Subscriber: func() (message.Subscriber, error) {
			return googlecloud.NewSubscriber(googlecloud.SubscriberConfig{
				ProjectID: project, ClientOptions: connect(),
				GenerateSubscription: func(googlecloud.GenerateSubscriptionParams) *pubsubpb.Subscription {
					return &pubsubpb.Subscription{EnableMessageOrdering: g.ordering}
				},
			}, nil)
		},
	}
}

// refuseFirstOutput fails the first publish to an output topic, with an error that the client does not retry.
type refuseFirstOutput struct{ refused atomic.Bool }

func (r *refuseFirstOutput) React(request any) (handled bool, response any, err error) {
	publish, ok := request.(*pubsubpb.PublishRequest)
	if ok && strings.HasSuffix(publish.GetTopic(), "_out") && !r.refused.Swap(true) {
		return true, &pubsubpb.PublishResponse{}, status.Error(codes.PermissionDenied, "not yet")
	}
	return false, nil, nil
}

func TestOrderingKeyRecoversFromARefusedPublish(t *testing.T) {
	t.Parallel()
	reactor := &refuseFirstOutput{}
	reactors := []pstest.ServerReactorOption{{FuncName: "Publish", Reactor: reactor}}
	s := contract.Start(t, contract.Row{Open: google{ordering: true, resumes: true, reactors: reactors}.open, Ordered: true})
	downstream := s.Router(t, s.Plugin())
	downstream.AddConsumerHandler("invoices", s.Out, testdb.Must(s.Clients.Subscriber())(t), s.Handle)
	routers.Run(t, downstream)

	for number := 1; number <= 3; number++ {
		s.On("order", number, func(*message.Message) ([]*message.Message, error) {
			return []*message.Message{app.Event("invoice", number)}, nil
		})
	}
	s.Publish(t, "order", 1, 2, 3)
	s.WantEffects(t, "invoice", 1, 2, 3)
	require.True(t, reactor.refused.Load())
}

func TestOrderingKeysThatAreNotResumedAreReported(t *testing.T) {
	t.Parallel()
	const remedy = "EnableMessageOrderingAutoResumePublishOnError"
	s := contract.Start(t, contract.Row{Open: google{ordering: true}.open})
	require.Equal(t, 1, strings.Count(s.Log(), remedy), "for the handler")

	publisher := testdb.Must(s.Clients.Publisher())(t)
	contract.CloseAtEnd(t, publisher)
	routers.Run(t, s.Router(t, deduplicator.NewOutbox(s.Store, publisher).Plugin))
	app.Await(t, "the outbox's warning", func() bool { return strings.Count(s.Log(), remedy) == 2 })
}
