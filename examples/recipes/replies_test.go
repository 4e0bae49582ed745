package recipes

import (
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/components/requestreply"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// failFirstCommit lets the first transaction that changes an account fail at its commit.
const failFirstCommit = `CREATE SEQUENCE commits;
	CREATE FUNCTION fail_first() RETURNS trigger LANGUAGE plpgsql AS
		$$ BEGIN IF nextval('commits') = 1 THEN RAISE 'planned'; END IF; RETURN NULL; END $$;
	CREATE CONSTRAINT TRIGGER fail_first AFTER UPDATE ON accounts INITIALLY DEFERRED
		FOR EACH ROW EXECUTE FUNCTION fail_first()`

func TestReplyMatchesWhatWasCommitted(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(t *testing.T, protect protection) {
		s := newService(t, "CREATE TABLE accounts AS SELECT 'ann' AS id, 100 AS balance", failFirstCommit)
		protect(s, deduplicator.FromUUID())
		ask := startTeller(s)
		for _, step := range []struct {
			withdrawal
			refusal string
			balance int
		}{
			{withdrawal{"ann", 30}, "", 70},
			{withdrawal{"ann", 80}, "the balance is too low", 70},
			{withdrawal{"bob", 10}, "the account is unknown", 70},
			{withdrawal{"ann", 70}, "", 0},
		} {
			if reply := ask(step.withdrawal); reply.Error != nil || reply.HandlerResult.Refusal != step.refusal {
				t.Fatalf("the reply to %v is %+v", step.withdrawal, reply)
			}
			testdb.Want(t, s.db, step.balance, "SELECT balance FROM accounts")
		}
		s.awaitAcks("withdrawals") // No refused command is left to run after a deposit.
		testdb.Want(t, s.db, 0, "SELECT COUNT(*) FROM held_messages")
	})
}

func startTeller(s *service) (ask func(withdrawal) requestreply.Reply[receipt]) {
	replies := gochannel.NewGoChannel(gochannel.Config{}, nil)
	s.Cleanup(func() { _ = replies.Close() })
	partitioned := ordering.NewPublisher(replies, ordering.FromMetadata("order_id"))
	outbox := deduplicator.NewOutbox(s.store(), partitioned, deduplicator.OutboxName("replies"))
	s.router.AddPlugin(outbox.Plugin)
	config := requestreply.PubSubBackendConfig{
		Publisher: replies,
		SubscriberConstructor: func(requestreply.PubSubBackendSubscribeParams) (message.Subscriber, error) {
			return replies, nil
		},
		GeneratePublishTopic:   func(requestreply.PubSubBackendPublishParams) (string, error) { return "replies", nil },
		GenerateSubscribeTopic: func(requestreply.PubSubBackendSubscribeParams) (string, error) { return "replies", nil },
		ListenForReplyTimeout:  new(time.Minute),
	}
	commands := testdb.Must(cqrs.NewCommandProcessorWithConfig(s.router, cqrs.CommandProcessorConfig{
		GenerateSubscribeTopic: func(cqrs.CommandProcessorGenerateSubscribeTopicParams) (string, error) {
			return "withdrawals", nil
		},
		SubscriberConstructor: func(cqrs.CommandProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return s.subscriber, nil
		},
		Marshaler: cqrs.JSONMarshaler{},
	}))(s)
	testdb.NoError(s, addTeller(commands, outbox, config))
	s.run()

	bus := testdb.Must(cqrs.NewCommandBusWithConfig(s.publisher, cqrs.CommandBusConfig{
		GeneratePublishTopic: func(cqrs.CommandBusGeneratePublishTopicParams) (string, error) { return "withdrawals", nil },
		Marshaler:            cqrs.JSONMarshaler{},
	}))(s)
	backend := testdb.Must(requestreply.NewPubSubBackend(config, requestreply.BackendPubsubJSONMarshaler[receipt]{}))(s)
	return func(w withdrawal) requestreply.Reply[receipt] {
		return testdb.Must(requestreply.SendWithReply(s.Context(), bus, backend, &w))(s)
	}
}
