package pgxstore_test

import (
	"bytes"
	"context"
	"database/sql"
	"fmt"
	"io"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/jackc/pgx/v5"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/routers"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// service is a handler that writes an effect, runs a statement and returns outputs.
type service struct {
	statement  string // Its error is ignored.
	outputs    int    // They alternate between two partition keys.
	middleware message.HandlerMiddleware

	broker *gochannel.GoChannel
	calls  atomic.Int32

	refuses, hasRefused atomic.Bool

	mu        sync.Mutex
	published []string // payloads
}

func (s *service) start(t *testing.T, db *sql.DB) {
	t.Helper()
	store := must(deduplicator.Open(t.Context(), db))(t)
	s.broker = gochannel.NewGoChannel(gochannel.Config{BlockPublishUntilSubscriberAck: true}, nil)
	router := message.NewDefaultRouter(nil)
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromUUID(), middleware.AnyOrder(),
		middleware.Retry(middleware.RetryPolicy{ImmediateAttempts: 1, InitialBackoff: time.Hour})))
	handler := router.AddHandler("stock", "in", s.broker, "out", s, s.handle)
	if s.middleware != nil {
		handler.AddMiddleware(s.middleware)
	}
	routers.Run(t, router)
}

func (s *service) handle(msg *message.Message) (outputs []*message.Message, err error) {
	s.calls.Add(1)
	tx := middleware.Tx(msg.Context())
	_, err = tx.ExecContext(msg.Context(), "INSERT INTO effects VALUES ($1)", msg.UUID)
	if s.statement != "" {
		_, _ = tx.ExecContext(msg.Context(), s.statement)
	}
	for i := range s.outputs {
		name := fmt.Sprintf("output %d of %s", i, msg.UUID)
		out := message.NewMessage(name, []byte(name))
		out.Metadata.Set(ordering.PartitionKeyMetadata, strconv.Itoa(i/2%2))
		outputs = append(outputs, out)
	}
	return outputs, err
}

func (s *service) receive(t *testing.T, id string) {
	t.Helper()
	wait.Publish(t, s.broker, "in", message.NewMessage(id, nil))
}

func (s *service) Publish(_ string, messages ...*message.Message) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.refuses.Load() {
		s.hasRefused.Store(true)
		return io.ErrClosedPipe
	}
	for _, msg := range messages {
		s.published = append(s.published, string(msg.Payload))
	}
	return nil
}

func (s *service) Close() error { return nil }

func (s *service) payloads() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.published)
}

// The outcomes are those of a driver that inserts the output before it commits.
func TestErrorsOfOutputsKeepTheirClassWithTheCommit(t *testing.T) {
	t.Parallel()
	raise := func(code, when string) string {
		return `CREATE SEQUENCE tries; CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
			IF ` + when + ` THEN RAISE 'refused' USING ERRCODE = '` + code + `'; END IF; RETURN NEW; END $$;
			CREATE TRIGGER refuse BEFORE INSERT ON output_messages FOR EACH ROW EXECUTE FUNCTION refuse()`
	}
	for name, c := range map[string]struct {
		setup, statement string
		calls, effects   int
		reason           deduplicator.Reason
		text             string
	}{
		"constraint":      {setup: raise("23514", "true"), calls: 1, reason: deduplicator.Failed, text: "refused"},
		"unstorable":      {setup: raise("22021", "true"), calls: 1, reason: deduplicator.Permanent, text: "refused"},
		"two deadlocks":   {setup: raise("40P01", "nextval('tries') < 3"), calls: 3, effects: 1},
		"ignored error":   {statement: "SELECT 1/0", calls: 1, reason: deduplicator.Failed, text: "ignore the error"},
		"handler commits": {setup: raise("23514", "true"), statement: "COMMIT", calls: 1, effects: 1, reason: deduplicator.Unknown},
		"another role":    {statement: "SET LOCAL ROLE pg_monitor", calls: 2, effects: 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if c.setup != "" && testdb.OnCitus() {
				t.Skip("Citus allows no trigger on a distributed table")
			}
			db := openDB(t, testdb.Create(t, testdb.PGX))
			s := &service{statement: c.statement, outputs: 1}
			s.start(t, db)
			if c.setup != "" {
				testdb.Exec(t, db, c.setup)
			}
			s.receive(t, "a")
			published := 1
			if c.reason != "" {
				published = 0
				const held = "SELECT COUNT(*) FROM held_messages WHERE reason = $1 AND strpos(error, $2) > 0"
				if testdb.Count(t, db, held, string(c.reason), c.text) != 1 {
					t.Errorf("an output's error has the wrong class: want %s, with %q", c.reason, c.text)
				}
			}
			testdb.Want(t, db, c.effects, "SELECT COUNT(*) FROM effects")
			if int(s.calls.Load()) != c.calls || len(s.payloads()) != published {
				t.Errorf("%d calls and the outputs %q, want %d and %d", s.calls.Load(), s.payloads(), c.calls, published)
			}
		})
	}
}

func TestOutputsOfTheCommitQueueBehindEarlierOnes(t *testing.T) {
	t.Parallel()
	for _, outputs := range []int{1, 2, 3, 101} {
		t.Run(strconv.Itoa(outputs), func(t *testing.T) {
			t.Parallel()
			db := openDB(t, testdb.Create(t, testdb.PGX))
			s := &service{outputs: outputs}
			s.start(t, db)
			s.receive(t, "a")
			if got := len(s.payloads()); got != outputs {
				t.Errorf("%d outputs were published with the ack, want %d", got, outputs)
			}
			s.refuses.Store(true)
			s.receive(t, "b")
			wait.Until(t, "the broker to refuse an output", s.hasRefused.Load)
			s.refuses.Store(false)
			s.receive(t, "c")
			testdb.Await(t, db, 0, "SELECT COUNT(*) FROM output_messages")

			var want, got [2][]string // by partition key
			for _, id := range []string{"a", "b", "c"} {
				for i := range outputs {
					want[i/2%2] = append(want[i/2%2], fmt.Sprintf("output %d of %s", i, id))
				}
			}
			for _, payload := range s.payloads() {
				i := must(strconv.Atoi(strings.Fields(payload)[1]))(t)
				got[i/2%2] = append(got[i/2%2], payload)
			}
			if !slices.Equal(got[0], want[0]) || !slices.Equal(got[1], want[1]) {
				t.Errorf("an output is lost, repeated or out of order: %q", got)
			}
		})
	}
}

// deafConn loses the response to the first request with an output, once the server has sent it.
type deafConn struct {
	net.Conn
	lost  *atomic.Bool
	loses atomic.Bool
}

func (c *deafConn) Write(request []byte) (int, error) {
	if bytes.Contains(request, []byte("output 0 of")) && c.lost.CompareAndSwap(false, true) {
		c.loses.Store(true)
	}
	return c.Conn.Write(request)
}

func (c *deafConn) Read(response []byte) (int, error) {
	n, err := c.Conn.Read(response)
	if c.loses.Load() {
		return 0, io.ErrUnexpectedEOF
	}
	return n, err
}

// The numbers of the outputs were in that response. Without them, the change of a middleware could not be stored.
func TestOutputsAreFoundAfterTheResponseToTheirCommitIsLost(t *testing.T) {
	t.Parallel()
	var lost atomic.Bool
	db := openDB(t, testdb.Create(t, testdb.PGX), func(config *pgx.ConnConfig) {
		config.TLSConfig, config.Fallbacks = nil, nil
		config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := new(net.Dialer).DialContext(ctx, network, address)
			return &deafConn{Conn: conn, lost: &lost}, err
		}
	})
	s := &service{outputs: 2, middleware: func(next message.HandlerFunc) message.HandlerFunc {
		return func(msg *message.Message) ([]*message.Message, error) {
			outputs, err := next(msg)
			for _, out := range outputs {
				out.Payload = []byte("signed " + out.UUID)
			}
			return outputs, err
		}
	}}
	s.start(t, db)
	s.receive(t, "a")
	testdb.Await(t, db, 0, "SELECT COUNT(*) FROM output_messages")
	testdb.Want(t, db, 1, "SELECT COUNT(*) FROM effects")
	if want := []string{"signed output 0 of a", "signed output 1 of a"}; !lost.Load() || !slices.Equal(s.payloads(), want) {
		t.Errorf("outputs have missed their middleware: %q; the response was lost: %t", s.payloads(), lost.Load())
	}
}
