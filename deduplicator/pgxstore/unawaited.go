package pgxstore

import (
	"bytes"
	"errors"
	"net"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
)

// The SAVEPOINT that begins a step is sent at once, but nobody waits for its response. The step's first statement follows
// it immediately, and both responses come back in one round trip.
//
// A batch, as for BEGIN, will not do for a user's statement. pgx prepares a batch before it runs any of it, so a mistake in
// the statement would fail the transaction ahead of the savepoint. A batch also has other errors, result formats and traces
// than a single call. So this happens below pgx: it sends what it always sends, and only the response to the SAVEPOINT is
// made up. The real response is checked and dropped before pgx gets the next one.
//
// In a healthy transaction, only a fault of the server or a stray cancellation can fail a SAVEPOINT. pgx then gets that error
// as a failed read and closes the session, so nothing commits whose savepoint is missing.

// savepointResponse is the server's CommandComplete and ReadyForQuery for a SAVEPOINT.
const savepointResponse = "C\x00\x00\x00\x0eSAVEPOINT\x00" + "Z\x00\x00\x00\x05T"

// interposer stands between pgx and a session, from a transaction's first step to its end.
type interposer struct {
	socket   net.Conn
	original pgproto3.Frontend // pgx's own decoder, which goes on reading the socket

	savepoint []byte       // the request that is about to be written, and whose response is to be made up
	unawaited int          // how many real responses are still to be dropped
	unread    bytes.Buffer // what pgx reads next
}

// skipWaitFor must be followed by the execution of statement, which is a SAVEPOINT. It does nothing where the server would
// refuse that, or in a transaction whose end c does not see.
func (c *conn) skipWaitFor(statement string) {
	if c.checks == nil || !c.isInHealthyTx() {
		return
	}
	if c.interposer == nil {
		// A Frontend is replaced in place, because it is too late to set BuildFrontend on the user's pgxpool.
		session := c.Conn().PgConn()
		c.interposer = &interposer{socket: session.Conn(), original: *session.Frontend()}
		*session.Frontend() = *pgproto3.NewFrontend(c.interposer, c.interposer)
	}
	c.interposer.savepoint, _ = (&pgproto3.Query{String: statement}).Encode(nil) // Only a gigabyte of text fails.
}

// removeInterposer follows the end of a transaction, which has either read all responses or closed the session. A closed
// session keeps its Frontend, because a goroutine of pgx may still use that.
func (c *conn) removeInterposer() {
	if session := c.Conn().PgConn(); c.interposer != nil && !session.IsClosed() {
		*session.Frontend() = c.interposer.original
	}
	c.interposer = nil
}

func (p *interposer) Write(request []byte) (int, error) {
	n, err := p.socket.Write(request)
	if err == nil && bytes.Equal(request, p.savepoint) {
		p.savepoint = nil
		p.unawaited++
		p.unread.WriteString(savepointResponse)
	}
	return n, err
}

// Read passes on one message at a time, so that whatever follows a response stays with the original Frontend.
func (p *interposer) Read(into []byte) (int, error) {
	for p.unread.Len() == 0 {
		message, err := p.receive()
		if err != nil {
			return 0, err
		}
		if p.unawaited > 0 {
			switch message := message.(type) {
			case *pgproto3.CommandComplete:
				continue
			case *pgproto3.ReadyForQuery:
				p.unawaited--
				continue
			case *pgproto3.ErrorResponse:
				return 0, pgconn.ErrorResponseToPgError(message)
			}
		}
		p.unread.Reset()
		encoded, err := message.Encode(p.unread.AvailableBuffer())
		if err != nil {
			return 0, err
		}
		p.unread.Write(encoded)
	}
	return p.unread.Read(into)
}

// receive leaves a message undecoded if it can. pgx cannot encode all that it decodes, such as the description of a
// statement with too many parameters.
func (p *interposer) receive() (pgproto3.BackendMessage, error) {
	if p.unawaited == 0 {
		if raw, err := p.original.ReceiveRaw(); !errors.Is(err, pgproto3.ErrRawReceiveUnavailable) {
			return raw, err
		}
	}
	return p.original.Receive()
}
