package recipes

import (
	"database/sql"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/handlertest"
)

func TestReserveInATransactionThatIsRolledBack(t *testing.T) {
	t.Parallel()
	db := newSQLService(t, createReservations).db

	tx, err := db.Begin()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = tx.Rollback() }()

	msg := message.NewMessage("1", []byte("order-7"))
	msg.SetContext(middleware.WithTx(t.Context(), tx))
	if err := reserve(msg); err != nil { // Then check the result through tx.
		t.Fatal(err)
	}

	var item string
	if err := tx.QueryRow(selectReservations).Scan(&item); err != nil || item != "order-7" {
		t.Errorf("reserved %q: %v", item, err)
	}
}

func TestReserveFollowsTheRulesForHandlers(t *testing.T) {
	t.Parallel()
	db := newSQLService(t, createReservations).db

	newOrder := func() *message.Message {
		id := watermill.NewUUID()
		return message.NewMessage(id, []byte(id))
	}
	handlertest.Test(t, db, newHandler(db), newOrder, "SELECT COUNT(*) FROM reservations")
	handlertest.Test(t, db, reserve, newOrder, "SELECT COUNT(*) FROM reservations")
}

func TestMessageThatAsksToRunAloneHasItsOwnTransaction(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(s *service, protect protection) {
		s.exec("CREATE TABLE reservations (item text, number serial, tx bigint DEFAULT txid_current())")
		protect(s, eventID)
		s.addHandler("stock", reserveAlone)
		s.run()
		s.deliver("stock", event("1", "a"), event("2", "a"), event("1", "a"), event("3", "b"), event("4", "c"))
		s.awaitValue("a a b c", selectReservations)
		s.awaitValue("4", "SELECT COUNT(DISTINCT tx) FROM reservations")
	})
}

func TestRepositoryFindsTheMessagesTransactionUnderItsOwnKey(t *testing.T) {
	t.Parallel()
	s := newService(t, createReservations)
	s.protectWith(addSharedTx)
	s.addHandler("stock", failingOnce(func(msg *message.Message) error {
		_, err := msg.Context().Value(txKey{}).(*sql.Tx).Exec("INSERT INTO reservations VALUES ($1)", string(msg.Payload))
		return err
	}))
	s.run()
	s.deliver("stock", event("1", "a"), event("1", "a"), event("2", "a"))
	s.awaitValue("a a", selectReservations)
}

func TestKeyInTheServicesOwnInboxIsADuplicate(t *testing.T) {
	t.Parallel()
	inEachMode(t, func(s *service, protect protection) {
		s.exec(createReservations,
			"CREATE TABLE processed_messages (consumer_name text, message_key text, PRIMARY KEY (consumer_name, message_key))",
			"INSERT INTO processed_messages VALUES ('stock', 'old')")
		s.useStore(deduplicator.Open(s.Context(), s.db, deduplicator.Prefix("inbox_")))
		protect(s, eventID)
		s.addHandler("stock", failingOnce(func(msg *message.Message) error {
			if err := recordInOwnInbox(msg.Context(), msg.Metadata.Get("event_id")); err != nil {
				return err
			}
			return reserve(msg)
		}))
		s.run()
		s.deliver("stock", event("1", "a"), event("old", "b"), event("1", "a"), event("2", "c"))
		s.awaitValue("a c", selectReservations)
		testdb.Want(s, s.db, 3, "SELECT COUNT(*) FROM processed_messages")
	})
}
