// Package sqldb is what the SQL parts of this module share: dialects, table
// names, keys as they are stored, error classes and the transaction in the
// context. It knows no driver.
package sqldb

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
)

// Dialect names a family of SQL databases.
type Dialect string

// The dialects. MySQL is also MariaDB.
const (
	PostgreSQL Dialect = "postgresql"
	MySQL      Dialect = "mysql"
	SQLite     Dialect = "sqlite"
)

// Validate returns an error for anything but the three dialects.
func (d Dialect) Validate() error {
	switch d {
	case PostgreSQL, MySQL, SQLite:
		return nil
	}
	return fmt.Errorf("dialect %q is unknown, must be %q, %q or %q", string(d), PostgreSQL, MySQL, SQLite)
}

// errDialect says that a database is none of the known ones.
const errDialect = Refusal("database must be PostgreSQL, MySQL, MariaDB or SQLite")

// DialectOf asks db, which may be a transaction, what it is.
func DialectOf(ctx context.Context, db interface {
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
},
) (Dialect, error) {
	var version string
	err := db.QueryRowContext(ctx, "SELECT version()").Scan(&version)
	switch {
	case err == nil && strings.HasPrefix(version, "PostgreSQL "):
		return PostgreSQL, nil
	case err == nil && version != "" && version[0] >= '0' && version[0] <= '9':
		return MySQL, nil
	case err == nil:
		return "", fmt.Errorf("%w, not %.60q", errDialect, version)
	}
	if db.QueryRowContext(ctx, "SELECT sqlite_version()").Scan(&version) == nil {
		return SQLite, nil
	}
	return "", err
}

// Rebind turns the ? of a query into $1, $2, … where the dialect wants that.
// The query must not contain a ? that is not a placeholder.
func (d Dialect) Rebind(query string) string {
	if d != PostgreSQL {
		return query
	}
	text := make([]byte, 0, len(query)+16)
	for n := int64(1); ; n++ {
		before, after, found := strings.Cut(query, "?")
		if text = append(text, before...); !found {
			return string(text)
		}
		text, query = strconv.AppendInt(append(text, '$'), n, 10), after
	}
}

var tableName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]{0,62}(\.[A-Za-z_][A-Za-z0-9_]{0,62})?$`)

// CheckTable returns an error if name is not a plain table name, optionally
// with a schema before it, of letters, digits and underscores.
func CheckTable(option, name string) error {
	if !tableName.MatchString(name) {
		return fmt.Errorf("%s: table name %q must be letters, digits and underscores, 1 to 63 of them, optionally after a schema and a dot", option, name)
	}
	return nil
}

var columnName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]{0,62}$`)

// CheckColumn returns an error if name is not a plain column name of letters,
// digits and underscores.
func CheckColumn(name string) error {
	if !columnName.MatchString(name) {
		return fmt.Errorf("column name %q must be letters, digits and underscores, 1 to 63 of them", name)
	}
	return nil
}

// Quote quotes a name that CheckTable or CheckColumn accepts.
func (d Dialect) Quote(name string) string {
	q := `"`
	if d == MySQL {
		q = "`"
	}
	return q + strings.ReplaceAll(name, ".", q+"."+q) + q
}

// Base returns the last part of a table name.
func Base(name string) string {
	return name[strings.LastIndexByte(name, '.')+1:]
}

// MaxKeyBytes is the width of the key columns.
const MaxKeyBytes = 255

const hashMark = "sha256:"

// EncodeKey returns key as it is stored in a text or binary column of
// MaxKeyBytes: unchanged, or as a marked SHA-256 when it is too long, holds a
// NUL or is not UTF-8. A key that begins with the mark is hashed too, so that no
// key can be taken for the hash of another one.
func EncodeKey(key string) string {
	if len(key) <= MaxKeyBytes && utf8.ValidString(key) &&
		strings.IndexByte(key, 0) < 0 && !strings.HasPrefix(key, hashMark) {
		return key
	}
	sum := sha256.Sum256([]byte(key))
	return hashMark + hex.EncodeToString(sum[:])
}

// TxKey is the key of the transaction in a context.
type TxKey struct{}

// ProtectedKey is in the context of a message whose handler gets a transaction, also before it has one.
type ProtectedKey struct{}

// TxFromContext returns the transaction of ctx, if there is one.
func TxFromContext(ctx context.Context) (*sql.Tx, bool) {
	tx, ok := ctx.Value(TxKey{}).(*sql.Tx)
	return tx, ok
}

// Ended reports whether somebody has called Commit or Rollback. It does not ask the database.
func Ended(tx *sql.Tx) bool {
	return errors.Is(tx.StmtContext(context.Background(), &noStatement).Close(), sql.ErrTxDone)
}

// noStatement belongs to no pool, so each transaction refuses it.
var noStatement sql.Stmt

// Ping waits for db to answer, so that an unreachable server is told from a
// missing table. ctx bounds the wait even for a driver that does not look at it
// while it connects, as lib/pq opened by its name.
func Ping(ctx context.Context, db *sql.DB) error {
	ctx, cancel := context.WithTimeout(ctx, pingLimit)
	defer cancel()
	answer := make(chan error, 1)
	go func() {
		// SQLite may refuse to open a connection while others open theirs.
		answer <- Retry(ctx, pingLimit, func() error { return db.PingContext(ctx) })
	}()
	var err error
	select {
	case err = <-answer:
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err != nil {
		return fmt.Errorf("database does not answer: %w", err)
	}
	return nil
}

// pingLimit is how long a server may take for its first answer, whatever the
// context allows.
const pingLimit = 30 * time.Second

// InTx runs do in a transaction, and commits it if do returns nil. On a [Database] it counts as one statement, so do
// must not use db. See also [Confirmed].
func InTx(ctx context.Context, db Pool, opts *sql.TxOptions, do func(tx *sql.Tx) error) error {
	return withTurn(ctx, db, func(ctx context.Context) error {
		tx, err := db.BeginTx(ctx, opts)
		if err != nil {
			return err
		}
		defer func() { _ = tx.Rollback() }() // after Commit it does nothing
		if err := do(tx); err != nil {
			return err
		}
		return Confirmed(ctx, tx.Commit())
	})
}
