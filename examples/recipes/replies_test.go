package recipes

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/components/requestreply"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// failFirstCommit lets the first transaction that changes an account fail at its commit.
const failFirstCommit = `CREATE SEQUENCE commits;
	CREATE FUNCTION fail_first() RETURNS trigger LANGUAGE plpgsql AS
		$$ BEGIN IF nextval('commits') = 1 THEN RAISE 'planned'; END IF; RETURN NULL; END $$;
	CREATE CONSTRAINT TRIGGER fail_first AFTER UPDATE ON accounts INITIALLY DEFERRED
		FOR EACH ROW EXECUTE FUNCTION fail_first()`

func TestReplyMatchesWhatWasCommitted(t *testing.T) {
	t.Parallel()
	inEachModeAndOnEachBroker(t, func(s *service, protect protection) {
		s.exec(createReservations, "CREATE TABLE accounts AS SELECT 'ann' AS id, 100 AS balance", failFirstCommit)
		protect(s, eventID)
		ask := startTeller(s)
		for _, step := range []struct {
			withdrawal
			refusal string
			balance int
		}{
			{withdrawal{"7", "ann", 30}, "", 70},
			{withdrawal{"7", "ann", 80}, "the balance is too low", 70},
			{withdrawal{"7", "bob", 10}, "the account is unknown", 70},
			{withdrawal{"7", "ann", -5}, "the amount must be positive", 70},
			{withdrawal{"7", "ann", 70}, "", 0},
		} {
			if reply := ask(step.withdrawal); reply.Error != nil || reply.HandlerResult.Refusal != step.refusal {
				s.Fatalf("the reply to %v is %+v", step.withdrawal, reply)
			}
			testdb.Want(s, s.db, step.balance, "SELECT balance FROM accounts")
		}
		s.awaitAcks("withdrawals") // No refused command is left to run after a deposit.
		testdb.Want(s, s.db, 0, "SELECT COUNT(*) FROM held_messages")
		s.awaitReceived("replies", 5)
		testdb.Want(s, s.db, 5, "SELECT COUNT(*) FROM reservations") // No failed attempt or duplicate has replied.
	})
}

// Withdrawals of different orders run at the same time, so only the row's lock protects the balance.
func TestOverlappingWithdrawalsCannotOverdrawAnAccount(t *testing.T) {
	t.Parallel()
	db := newSQLService(t, "CREATE TABLE accounts AS SELECT 'ann' AS id, 100 AS balance").db
	first, second := testdb.Must(db.BeginTx(t.Context(), nil))(t), testdb.Must(db.BeginTx(t.Context(), nil))(t)
	var session int
	testdb.NoError(t, second.QueryRow("SELECT pg_backend_pid()").Scan(&session))
	assert.Empty(t, testdb.Must(withdraw(middleware.WithTx(t.Context(), first), &withdrawal{"7", "ann", 70}))(t).Refusal)

	var overlapping sync.WaitGroup
	overlapping.Go(func() {
		reply, err := withdraw(middleware.WithTx(t.Context(), second), &withdrawal{"8", "ann", 70})
		assert.NoError(t, errors.Join(err, second.Commit()))
		assert.Equal(t, "the balance is too low", reply.Refusal)
	})
	testdb.Await(t, db, 1, fmt.Sprintf("SELECT cardinality(pg_blocking_pids(%d))", session))
	assert.NoError(t, first.Commit())
	overlapping.Wait()
	testdb.Want(t, db, 30, "SELECT balance FROM accounts")
}

func startTeller(s *service) (ask func(withdrawal) requestreply.Reply[receipt]) {
	replies := gochannel.NewGoChannel(gochannel.Config{}, nil)
	s.Cleanup(func() { _ = replies.Close() })
	// Each caller subscribes anew, so one handler passes the broker's replies on to them.
	s.addHandler("replies", func(msg *message.Message) error {
		middleware.AfterCommit(msg.Context(), func() { assert.NoError(s, replies.Publish("replies", msg.Copy())) })
		return reserve(msg)
	})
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
	testdb.NoError(s, addTeller(commands, s.outbox, config))
	s.run()

	bus := testdb.Must(cqrs.NewCommandBusWithConfig(s.publisher, cqrs.CommandBusConfig{
		GeneratePublishTopic: func(cqrs.CommandBusGeneratePublishTopicParams) (string, error) { return "withdrawals", nil },
		Marshaler:            cqrs.JSONMarshaler{},
		OnSend: func(p cqrs.CommandBusOnSendParams) error {
			p.Message.Metadata.Set("event_id", p.Message.UUID)
			p.Message.Metadata.Set("order_id", p.Command.(*withdrawal).OrderID)
			return nil
		},
	}))(s)
	backend := testdb.Must(requestreply.NewPubSubBackend(config, requestreply.BackendPubsubJSONMarshaler[receipt]{}))(s)
	return func(w withdrawal) requestreply.Reply[receipt] {
		return testdb.Must(requestreply.SendWithReply(s.Context(), bus, backend, &w))(s)
	}
}
