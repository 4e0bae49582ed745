// Package access makes the way in which a handler reaches its transaction a parameter of a test. A repository on the
// handle of middleware.JoinDB must meet each fault as well as a handler on middleware.Tx.
//
// A test passes its store's pool to [Use], and its handler writes through [Run] or [Exec]. By itself, the test then takes
// the path [Tx]. [Rerun] and [Rotate] run it again on the other paths.
package access

import (
	"context"
	"database/sql"

	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// Path is how a handler reaches its transaction.
type Path string

// The paths.
const (
	Tx     Path = "tx"     // middleware.Tx
	Handle Path = "handle" // single statements on the handle
	Step   Path = "step"   // a repository's own transaction on the handle
)

// Session takes a handler's statements.
type Session interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// Run calls work with a session in the transaction of ctx. A step lasts as long as work, and commits if that succeeds.
// The path Tx needs no handle.
func (p Path) Run(ctx context.Context, handle *sql.DB, work func(Session) error) error {
	switch p {
	case Tx:
		return work(middleware.Tx(ctx))
	case Handle:
		return work(handle)
	default:
		return inStep(ctx, handle, work)
	}
}

func inStep(ctx context.Context, handle *sql.DB, work func(Session) error) error {
	step, err := handle.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = step.Rollback() }() // Most repositories ignore this error.
	if err := work(step); err != nil {
		return err
	}
	return step.Commit()
}
