package pgxstore

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb/joindb"
)

// A prepared statement keeps the types of its parameters when a migration changes a column's type, and pgx then rounds
// or shifts values to fit the old type. So the store's transactions check the user's statements before they commit.
// They still hold their locks then, and no migration can come in between.
//
// A statement is compared with a new description once per session, which takes round trips. After that, a guard for
// each of its tables stands in for the comparison. A guard is a query that is sent with the COMMIT, and that is valid
// only while the table's columns have their types. PostgreSQL reduces it to a constant, and analyses it again only when
// the table or the search_path has changed. A guard also fails for a column that no statement uses, so it runs in a
// savepoint, and its failure only leads to a new comparison.

const (
	guardSavepoint = "SAVEPOINT pgxstore_guards"

	// guardQuery writes a guard for each locked table that a statement names. The regclass makes the guard depend on the
	// table, and two arrays can be compared only if their elements have the same type. Neither needs a privilege on the
	// table. Names have a schema if they have one in the statement, so that both follow the search_path alike.
	guardQuery = `SELECT format('SELECT WHERE false AND %L::regclass IS NULL', COALESCE(qualified, c.oid::regclass::text))
	|| COALESCE((
		SELECT string_agg(format(' AND ARRAY[(NULL::%s).%I] = ARRAY[NULL::%s]',
			COALESCE(qualified, reltype::regtype::text), attname,
			CASE WHEN qualified IS NULL THEN atttypid::regtype::text
				ELSE format('%s.%I', typnamespace::regnamespace, typname) END
		), '' ORDER BY attnum)
		FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_type t ON t.oid = atttypid
		WHERE attrelid = c.oid AND attnum > 0 AND has_schema_privilege(typnamespace, 'USAGE')), '')
	FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace,
	lower(replace($1, '"', '')) AS words,
	LATERAL (SELECT CASE WHEN strpos(words, lower(nspname || '.' || relname)) > 0
		THEN format('%I.%I', nspname, relname) END) q (qualified)
	WHERE c.oid = ANY(ARRAY(SELECT relation FROM pg_catalog.pg_locks WHERE pid = pg_backend_pid() AND relation >= 16384))
	AND strpos(words, lower(replace(relname, '"', ''))) > 0
	AND relkind IN ('r', 'p', 'v', 'm', 'f') AND relpersistence <> 't' AND has_schema_privilege(n.oid, 'USAGE')`

	// preparedQuery returns a [prepared] for each statement that the session has under one of the given names or texts.
	preparedQuery = `SELECT CASE WHEN name = ANY($1) THEN name ELSE statement END, name, statement,
	parameter_types::oid[], prepare_time >= now()
	FROM pg_catalog.pg_prepared_statements WHERE name = ANY($1) OR statement = ANY($1)`

	citusQuery = "SELECT to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL"
)

// maxRemembered bounds each map of a [sessionTypes], which then starts anew.
const maxRemembered = 2048

// sessionTypes is what the checks remember about a session. It outlives a [conn] of a pgxpool.
type sessionTypes struct {
	mode    pgx.QueryExecMode
	isCitus *bool // nil until the first comparison. On Citus, the guards' savepoint would have to reach every worker.

	guards    map[string][]string // of the statements that need no comparison
	described map[string][]uint32 // In the mode cache_describe, the server does not know which types pgx has cached.
	commented map[uint64]*txTypes // by the hash of a text with a comment: the first transaction that has sent it
}

// txTypes is what the checks remember about one of the store's transactions.
type txTypes struct {
	*sessionTypes
	used   map[string]struct{} // the statements to check
	suffix string              // see [conn.noteText]
}

func newTxTypes(conn *pgx.Conn) *txTypes {
	const key = "watermill-idempotent/types"
	data := conn.PgConn().CustomData()
	session, ok := data[key].(*sessionTypes)
	if !ok {
		session = &sessionTypes{
			mode:   conn.Config().DefaultQueryExecMode,
			guards: map[string][]string{}, described: map[string][]uint32{}, commented: map[uint64]*txTypes{},
		}
		data[key] = session
	}
	return &txTypes{sessionTypes: session, used: map[string]struct{}{}}
}

func remember[K comparable, V any](in map[K]V, key K, value V) {
	if len(in) >= maxRemembered {
		clear(in)
	}
	in[key] = value
}

// note records that the transaction has sent a rollback, or a statement with arguments, whose types must be checked.
func (c *conn) note(query string, args int) {
	switch {
	case c.checks == nil:
	case isRollback(query, args > 0):
		c.hasSentRollback = true
	case args > 0:
		c.checks.used[query] = struct{}{}
	}
}

// isRollback reports whether a text begins with a rollback. A rollback has no parameters, so a text that is sent with values
// must go on with another statement. Otherwise it is a prepared statement's name, such as "abort".
func isRollback(query string, hasValues bool) bool {
	return (!hasValues || strings.Contains(query, ";")) && joindb.RollsBack(query)
}

var commentSeed = maphash.MakeSeed()

// noteText is note for a statement that is about to be sent with pgx's arguments. It returns the text to send.
//
// A comment can make each message's text unique, as with a trace id, and each would cost a comparison. So in the first
// transaction that has it, such a text gets a random suffix. pgx cannot have cached that, so there is nothing to check.
func (c *conn) noteText(ctx context.Context, query string, args []any) string {
	t := c.checks
	if t == nil || sqldb.IsOfStore(ctx) {
		return query
	}
	sent, values := c.applyOptions(ctx, query, args)
	if len(values) == 0 || isRollback(sent, true) {
		c.note(sent, 0)
		return query
	}
	if _, isKnown := t.guards[query]; !isKnown && (strings.Contains(query, "/*") || strings.Contains(query, "-- ")) {
		hash := maphash.String(commentSeed, query)
		if t.commented[hash] == nil {
			remember(t.commented, hash, t)
		}
		if t.commented[hash] == t {
			if t.suffix == "" {
				t.suffix = "\n-- " + rand.Text()
			}
			return query + t.suffix
		}
	}
	c.note(sent, len(values))
	return query
}

// applyOptions returns the text and the values that pgx will send. The arguments may begin with pgx's options.
func (c *conn) applyOptions(ctx context.Context, query string, args []any) (sent string, values []any) {
	var rewriter pgx.QueryRewriter
options:
	for ; len(args) > 0; args = args[1:] {
		switch option := args[0].(type) {
		case pgx.QueryRewriter:
			rewriter = option
		case pgx.QueryExecMode, pgx.QueryResultFormats, pgx.QueryResultFormatsByOID:
		default:
			break options
		}
	}
	if rewriter == nil {
		return query, args
	}
	// pgx calls the rewriter again, with the original arguments, and reports its error.
	sent, values, _ = rewriter.RewriteQuery(ctx, c.Conn(), query, slices.Clone(args))
	return sent, values
}

// copyFrom is [pgx.Conn.CopyFrom], whose types come from a statement that pgx prepares and never runs. pgx keeps that
// statement even if the server cannot read the rows, so each later COPY on the connection would fail too.
func (c *conn) copyFrom(
	ctx context.Context, table pgx.Identifier, columns []string, source pgx.CopyFromSource,
) (int64, error) {
	quoted := make([]string, len(columns))
	for i, column := range columns {
		quoted[i] = pgx.Identifier{column}.Sanitize()
	}
	described := "select " + strings.Join(quoted, ", ") + " from " + table.Sanitize()
	c.note(described, len(columns))
	n, err := c.Conn().CopyFrom(ctx, table, columns, source)
	if err != nil && c.Conn().PgConn().TxStatus() == failedTransaction {
		c.uncache(ctx, described)
		if c.checks != nil {
			delete(c.checks.described, described)
		}
	}
	if code := stateOf(err); code == "08P01" || code == "22P03" { // protocol_violation, invalid_binary_representation
		return n, fmt.Errorf("%w: %w", sqldb.ErrOutdatedTypes, err)
	}
	return n, err
}

// stateOf returns the SQLSTATE of an error from the server, and otherwise "".
func stateOf(err error) string {
	if refusal, ok := errors.AsType[*pgconn.PgError](err); ok {
		return refusal.Code
	}
	return ""
}

// forgetUsed has the transaction's statements compared again.
func (t *txTypes) forgetUsed() {
	for query := range t.used {
		delete(t.guards, query)
	}
}

// errGuard says that a guard has failed, and that its transaction is still open.
var errGuard = errors.New("a guard has failed")

// commitChecked is commitAndBegin with the check of the transaction's statements.
func (c *conn) commitChecked(ctx context.Context, t *txTypes, steps []*sqldb.Step, next *sqldb.Successor) error {
	guards, err := c.compareUnguarded(ctx, t)
	if err == nil {
		err = c.commitAndBegin(ctx, steps, guards, next)
		unprepared, ok := errors.AsType[pgx.ErrPreprocessingBatch](err)
		if ok && isInvalidSQL(err) && slices.Contains(guards, unprepared.SQL()) {
			// The guard has left pgx's cache, and pgx has prepared it ahead of the savepoint.
			clear(t.guards)
			return &sqldb.StepError{Err: sqldb.ErrOutdatedTypes}
		}
		if !errors.Is(err, errGuard) {
			return err
		}
		clear(t.guards) // Other statements may have the same guard.
		if _, err = c.Conn().Exec(ctx, "ROLLBACK TO "+guardSavepoint); err == nil {
			_, err = c.compareUnguarded(ctx, t)
		}
		if err == nil {
			return c.commitAndBegin(ctx, nil, nil, next) // The steps have run before the guards.
		}
	}
	if c.Conn().IsClosed() && !errors.Is(err, sqldb.ErrOutdatedTypes) {
		return err // The store treats it as any commit that was interrupted.
	}
	_ = c.end(ctx, rollback) // If the rollback fails, end closes the connection.
	return &sqldb.StepError{Err: err}
}

// guardSteps returns the statements that run guards. The COMMIT releases their savepoint.
func guardSteps(guards []string) (steps []*sqldb.Step) {
	if len(guards) > 0 {
		steps = append(steps, &sqldb.Step{Text: guardSavepoint})
	}
	for _, guard := range guards {
		steps = append(steps, &sqldb.Step{Text: guard})
	}
	return steps
}

// isFailedGuard reports whether err, the result of [guardSteps], has failed only their savepoint.
func isFailedGuard(err error) bool {
	_, isUnprepared := errors.AsType[pgx.ErrPreprocessingBatch](err)
	return !isUnprepared && isInvalidSQL(err)
}

// isInvalidSQL reports whether the server cannot analyse a statement, or lacks a schema that it names.
func isInvalidSQL(err error) bool {
	code := stateOf(err)
	return strings.HasPrefix(code, "42") || code == "3F000"
}

// compareUnguarded compares those of the transaction's statements that have no guards. It returns the others' guards.
func (c *conn) compareUnguarded(ctx context.Context, t *txTypes) (guards []string, err error) {
	var unguarded []string
	for query := range t.used {
		own, isKnown := t.guards[query]
		if guards = append(guards, own...); !isKnown {
			unguarded = append(unguarded, query)
		}
	}
	if len(unguarded) > 0 && t.isCitus == nil {
		var isCitus bool
		if err := c.Conn().QueryRow(ctx, citusQuery).Scan(&isCitus); err != nil {
			return nil, err
		}
		t.isCitus = &isCitus
	}
	if len(unguarded) > 0 && !*t.isCitus {
		err = c.compareAll(ctx, t.sessionTypes, unguarded)
	}
	slices.Sort(guards)
	return slices.Compact(guards), err
}

// prepared is a statement as the server has it. Name is empty if the server does not have it.
type prepared struct {
	Query      string // what pgx was given: the statement's name or text
	Name, Text string
	Types      []uint32
	IsNew      bool // It was prepared in the current transaction.
}

// compareAll returns [sqldb.ErrOutdatedTypes] if a statement has outdated types, and gives the others their guards.
func (c *conn) compareAll(ctx context.Context, session *sessionTypes, queries []string) error {
	rows, _ := c.Conn().Query(ctx, preparedQuery, queries)
	all, err := pgx.CollectRows(rows, pgx.RowToStructByPos[prepared])
	if err != nil {
		return fmt.Errorf("read the prepared statements: %w", err)
	}
	isCaching := session.mode == pgx.QueryExecModeCacheStatement || session.mode == pgx.QueryExecModeCacheDescribe
	for _, query := range queries {
		switch {
		case slices.ContainsFunc(all, func(p prepared) bool { return p.Query == query }):
		case isCaching:
			all = append(all, prepared{Query: query, Text: query})
		default:
			remember(session.guards, query, nil)
		}
	}
	// A new statement gets its guards when it is used again, which many never are.
	if all = slices.DeleteFunc(all, func(p prepared) bool { return p.IsNew }); len(all) == 0 {
		return nil
	}
	if _, err := c.Conn().Exec(ctx, guardSavepoint); err != nil {
		return err
	}
	var outdated []prepared
	for _, p := range all {
		err := c.compare(ctx, session, p)
		// The SQL is invalid if the handler has since dropped a temporary table, or changed its search_path.
		if isOutdated := sqldb.OutdatedStatement(err); isOutdated || isInvalidSQL(err) {
			if isOutdated {
				outdated = append(outdated, p)
			}
			_, err = c.Conn().Exec(ctx, "ROLLBACK TO "+guardSavepoint)
		}
		if err != nil {
			return err
		}
	}
	for _, p := range outdated {
		delete(session.guards, p.Query)
		delete(session.described, p.Query)
		c.renew(ctx, p)
	}
	if len(outdated) > 0 {
		return sqldb.ErrOutdatedTypes
	}
	return nil
}

// compare checks a statement's types, and gives it guards. An error from the server fails the current savepoint.
func (c *conn) compare(ctx context.Context, session *sessionTypes, p prepared) error {
	now, err := c.Conn().PgConn().Prepare(ctx, "", p.Text, nil)
	if err != nil {
		return err
	}
	switch {
	case p.Name == "" && session.mode == pgx.QueryExecModeCacheDescribe:
		err = session.compareDescription(p.Query, now)
	case p.Name == "":
		// It has been closed, as sql.Tx does with its own statements. The guards are for the next one with that text.
	case len(p.Types) == 0:
		// It describes a COPY, whose types are those of its result. The server compares those itself.
		_, err = c.Conn().Exec(ctx, "EXPLAIN EXECUTE "+pgx.Identifier{p.Name}.Sanitize())
	case !slices.Equal(now.ParamOIDs, p.Types):
		err = sqldb.ErrOutdatedTypes
	}
	if err != nil {
		return err
	}
	rows, _ := c.Conn().Query(ctx, guardQuery, p.Text)
	guards, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return fmt.Errorf("read the types of columns: %w", err)
	}
	for _, guard := range guards {
		// Get the guard into pgx's cache. A batch would prepare it ahead of the savepoint.
		if err := c.Conn().QueryRow(ctx, guard).Scan(); !errors.Is(err, pgx.ErrNoRows) {
			return err
		}
	}
	remember(session.guards, p.Query, guards)
	return nil
}

// compareDescription compares a statement's types with those that it had when a transaction of the store first used it.
func (s *sessionTypes) compareDescription(query string, now *pgconn.StatementDescription) error {
	types := now.ParamOIDs
	if isOfCopy := len(types) == 0; isOfCopy {
		for _, field := range now.Fields {
			types = append(types, field.DataTypeOID)
		}
	}
	if first, ok := s.described[query]; ok && !slices.Equal(first, types) {
		return sqldb.ErrOutdatedTypes
	}
	remember(s.described, query, types)
	return nil
}

// renew makes pgx prepare an outdated statement again. It keeps the connection if it can, so that the message's next run
// gets this one, and does not have to try every outdated connection of a large pool.
func (c *conn) renew(ctx context.Context, p prepared) {
	var err error
	switch {
	case p.Name == "" || strings.HasPrefix(p.Name, "stmtcache_"):
		c.uncache(ctx, p.Text)
	case p.Name == p.Query || strings.HasPrefix(p.Name, "stmt_"):
		err = c.prepareAgain(ctx, p.Query, p.Text)
	default:
		// The name is from PgBouncer, which would give its next client the same statement.
		err = errors.Join(errors.ErrUnsupported, c.Conn().DeallocateAll(ctx))
	}
	if err != nil {
		_ = c.Conn().Close(ctx)
	}
}

// uncache drops a statement from pgx's cache, which only an error does. pgx refuses too many arguments by itself.
func (c *conn) uncache(ctx context.Context, query string) {
	_, _ = c.Conn().Exec(ctx, query, make([]any, strings.Count(query, "$")+1)...)
}
