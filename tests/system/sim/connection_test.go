package sim_test

import (
	"context"
	"database/sql/driver"
	"errors"
	"regexp"
	"time"

	"modernc.org/sqlite"
)

const (
	busyTimeout = 2 * time.Second
	tcpTimeout  = 15 * time.Minute // longer than the time for recovery, so that a statement without a deadline shows

	// promptCommit is a time for which the store waits for any commit, even at shutdown.
	promptCommit = time.Second

	// overdueCommit is how long it waits for a commit once the message's context is cancelled.
	overdueCommit = 5 * time.Second

	// Statements far outnumber transactions. At equal rates they would attract nearly all faults.
	transactionWeight, statementWeight = 1, 0.1
)

var (
	errConnectionCut = errors.New("connection reset")
	numbers          = regexp.MustCompile(`[0-9.]+`) // Backoff delays are literals in the SQL text.

	// sealCleanup matches the statements that follow a group's rollback. Only here do they wait for the write lock.
	sealCleanup = regexp.MustCompile(`^ROLLBACK$|^PRAGMA foreign_keys = OFF$| FROM temp\.`)
)

// sqliteBusyError is SQLITE_BUSY. The store recognizes a driver's errors by "sqlite" in the type's name.
type sqliteBusyError struct{}

func (sqliteBusyError) Error() string { return "database is locked" }
func (sqliteBusyError) Code() int     { return 5 }

type connector struct{ instance *instance }

func (c connector) Driver() driver.Driver { return &sqlite.Driver{} }

func (c connector) Connect(ctx context.Context) (driver.Conn, error) {
	conn := &connection{instance: c.instance, world: c.instance.world}
	if err := conn.awaitNetwork(ctx); err != nil {
		return nil, err
	}
	if c.instance.isCutOff() {
		return nil, errConnectionCut
	}
	return conn, nil
}

// connection is an instance's unreliable connection to the database. Package database/sql serializes the calls.
type connection struct {
	instance *instance
	world    *world
	tx       *transaction
	broken   bool
	dropped  bool // Its packets vanish, and nobody is told.
	inUse    bool
}

func (c *connection) IsValid() bool { return !c.broken }

func (c *connection) Close() error {
	c.abort()
	c.setInUse(false)
	return nil
}

func (c *connection) Ping(ctx context.Context) error {
	return c.exchange(ctx, "at ping", statementWeight)
}

func (c *connection) Prepare(query string) (driver.Stmt, error) { return statement{c, query}, nil }
func (c *connection) Begin() (driver.Tx, error)                 { return nil, errors.ErrUnsupported }

func (c *connection) BeginTx(ctx context.Context, _ driver.TxOptions) (driver.Tx, error) {
	c.setInUse(true)
	c.instance.delay(ctx, "before begin")
	c.dropIfPlanned("BEGIN")
	err := c.exchange(ctx, "before begin", transactionWeight)
	if err == nil {
		err = c.lock(ctx)
	}
	if err != nil {
		c.setInUse(false)
		return nil, err
	}
	c.tx = &transaction{world: c.world, ctx: ctx, state: suspended}
	c.tx.resume()
	return c, nil
}

func (c *connection) Commit() error {
	defer c.setInUse(false)
	tx, began := c.tx, time.Now()
	if tx == nil {
		return errConnectionCut
	}
	sleep(tx.ctx, tx.owed)
	if err := c.exchange(tx.ctx, "before commit", transactionWeight); err != nil {
		return err
	}
	calls, err := tx.commit()
	c.tx = nil
	if err != nil {
		c.world.history.add(c.instance.name, "fails to commit:", err.Error())
		return err
	}
	c.world.history.add(c.instance.name, "COMMIT")
	c.instance.delay(context.Background(), "after commit")
	if time.Since(began) >= overdueCommit {
		c.world.observe(func(o *observations) { o.overdueCommits++ })
	}
	if err := c.exchange(tx.ctx, "after commit", transactionWeight); err != nil {
		return err
	}
	if time.Since(began) < promptCommit && tx.ctx.Err() == nil {
		c.world.update(calls, func(call *call) { call.confirmed = true })
	}
	return nil
}

func (c *connection) Rollback() error {
	defer c.setInUse(false)
	if c.broken {
		return driver.ErrBadConn
	}
	tx := c.tx
	sleep(tx.ctx, tx.owed)
	c.abort()
	return c.awaitNetwork(tx.ctx)
}

func (c *connection) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	entry := &journalEntry{query: query, args: args}
	switch {
	case query == suspendStatement && c.tx != nil:
		c.tx.rollBack(suspended)
	case query == resumeStatement && c.tx != nil:
		c.tx.resume()
	case query == resumeStatement:
		c.world.unlockDatabase()
	default:
		return entry, c.run(ctx, entry)
	}
	return entry, nil
}

func (c *connection) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	entry := &journalEntry{query: query, args: args, isQuery: true}
	if err := c.run(ctx, entry); err != nil {
		return nil, err
	}
	rows := *entry.rows // Reading consumes them, and the journal needs its own.
	return &rows, nil
}

// run runs one statement. Outside of a transaction its response may be lost, or be out of date when it arrives.
//
// Within one, no time may pass here: a rollback would wait for a mutex of database/sql, and that freezes virtual time.
// So the statement's duration, or a silent network, delays the end of its transaction instead.
func (c *connection) run(ctx context.Context, entry *journalEntry) error {
	var duration time.Duration
	if limit := c.world.scenario.statementTime; limit > 0 {
		duration = c.world.dice.upTo(limit, decision{who: c.instance.name, what: "duration of a statement"})
	}
	if c.tx != nil {
		if err := c.fault("before statement", statementWeight); err != nil {
			return err
		}
		c.tx.owed += duration
		return c.tx.execute(entry)
	}

	c.setInUse(true)
	defer c.setInUse(false)
	c.dropIfPlanned(entry.query)
	if err := c.exchange(ctx, "before statement", statementWeight); err != nil {
		return err
	}
	if sealCleanup.MatchString(entry.query) { // The store frees the slot of a rollback that takes over a second.
		c.setInUse(false)
	}
	if err := c.lock(ctx); err != nil {
		return err
	}
	err := entry.execute(c.world.db)
	c.world.unlockDatabase()
	if err != nil {
		return err
	}
	sleep(ctx, duration)
	c.instance.maybeStall(ctx, "after statement", statementWeight)
	return c.exchange(ctx, "after statement", statementWeight)
}

// exchange is a point at which the connection may fail or go silent. It returns an error if the connection is lost.
func (c *connection) exchange(ctx context.Context, point string, weight float64) error {
	if !c.broken && c.instance.suffers(silentConnection, point, weight*c.world.scenario.rates.silence) {
		c.dropped = true
	}
	if err := c.awaitNetwork(ctx); err != nil {
		return err
	}
	return c.fault(point, weight)
}

// dropIfPlanned makes the connection go silent at the first use of the statement that the scenario has chosen.
func (c *connection) dropIfPlanned(query string) {
	chosen := c.world.scenario.dropsStatement
	if chosen == 0 || !c.instance.running.Load() || c.instance.dead.Load() {
		return
	}
	query = numbers.ReplaceAllString(query, "")
	isChosen := false
	c.world.observe(func(o *observations) {
		isChosen = !o.statements[query] && len(o.statements) == chosen-1
		o.statements[query] = true
	})
	if isChosen {
		c.instance.record(silentConnection, query)
		c.dropped = true
	}
}

// awaitNetwork waits while packets get lost. Like pgx, it gives the connection up when ctx ends.
func (c *connection) awaitNetwork(ctx context.Context) error {
	silence := time.Until(time.Unix(0, c.instance.silentUntil.Load()))
	if c.dropped {
		silence = tcpTimeout
	}
	if silence <= 0 || c.broken {
		return nil
	}
	if c.tx != nil {
		c.tx.rollBack(suspended) // A server would keep a few rows locked, and not the whole database.
	}
	c.setInUse(false) // A driver may be unable to release it, so no limit is promised.
	select {
	case <-time.After(silence):
		if !c.dropped {
			return nil
		}
	case <-ctx.Done():
	case <-c.instance.crashed:
	}
	c.broken = true
	c.abort()
	return errors.Join(errConnectionCut, ctx.Err())
}

// fault may crash the instance or cut the connection. It returns an error if the connection is lost.
func (c *connection) fault(point string, weight float64) error {
	rates := c.world.scenario.rates
	if c.instance.suffers(crash, point, weight*rates.crash) {
		c.instance.crash()
	}
	c.broken = c.broken || c.instance.isCutOff() || c.instance.suffers(cut, point, weight*rates.cut)
	if c.broken {
		c.abort()
		c.setInUse(false)
		return errConnectionCut
	}
	return nil
}

func (c *connection) lock(ctx context.Context) error {
	if i := c.instance; i.subscriber != nil && !i.running.Load() {
		return c.world.lockDatabase(ctx, recoveryLimit) // Watermill leaks a goroutine if a handler fails to subscribe.
	}
	return c.world.lockDatabase(ctx, busyTimeout)
}

func (c *connection) abort() {
	if c.tx != nil {
		c.world.history.add(c.instance.name, "ROLLBACK")
		c.tx.rollBack(aborted)
		c.tx = nil
	}
}

// setInUse counts the connections of a running instance that are in a statement or a transaction.
func (c *connection) setInUse(inUse bool) {
	switch {
	case inUse && !c.inUse && c.instance.running.Load():
		c.inUse = true
		c.world.noteConnections(int(c.instance.connections.Add(1)))
	case !inUse && c.inUse:
		c.inUse = false
		c.instance.connections.Add(-1)
	}
}

type statement struct {
	conn  *connection
	query string
}

func (statement) Close() error                               { return nil }
func (statement) NumInput() int                              { return -1 }
func (statement) Exec([]driver.Value) (driver.Result, error) { return nil, errors.ErrUnsupported }
func (statement) Query([]driver.Value) (driver.Rows, error)  { return nil, errors.ErrUnsupported }

func (s statement) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return s.conn.ExecContext(ctx, s.query, args)
}

func (s statement) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return s.conn.QueryContext(ctx, s.query, args)
}
