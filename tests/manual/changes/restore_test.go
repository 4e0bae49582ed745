package changes_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// backupShell runs the printed commands of one database server. The manual's databases "shop" and "restored" are whole
// databases of the test, since pg_dump would also read other tests' schemas.
type backupShell struct {
	*testing.T
	label          string // in the comment that ends a printed command
	dir            string
	env            []string
	shop, restored *testdb.Database
}

func newBackupShell(t *testing.T, driver testdb.Driver) *backupShell {
	s := &backupShell{T: t, dir: t.TempDir()}
	name := "test_" + strings.ToLower(rand.Text()[:16])
	s.shop = &testdb.Database{Driver: driver, Name: name + "_shop"}
	s.restored = &testdb.Database{Driver: driver, Name: name + "_restored"}
	var server *sql.DB
	var force string
	if driver.Dialect == sqldb.MySQL {
		server = s.useMariaDB()
	} else {
		server, force = s.usePostgres(), " WITH (FORCE)"
	}
	t.Cleanup(func() {
		for _, database := range []*testdb.Database{s.shop, s.restored} {
			_, err := server.ExecContext(context.WithoutCancel(t.Context()), "DROP DATABASE IF EXISTS "+database.Name+force)
			assert.NoError(t, err)
		}
	})
	testdb.Exec(t, server, "CREATE DATABASE "+s.shop.Name)
	return s
}

func (s *backupShell) usePostgres() (server *sql.DB) {
	dsn := services.Value(s, services.Postgres)
	config, address := testdb.Must(pgx.ParseConfig(dsn))(s), testdb.Must(url.Parse(dsn))(s)
	s.label, s.env = "PostgreSQL", []string{
		"PATH=" + services.ClientPath(s, services.Postgres, "pg_dump", "createdb", "pg_restore"),
		"PGHOST=" + config.Host, "PGPORT=" + strconv.Itoa(int(config.Port)), "PGUSER=" + config.User, "PGPASSWORD=" + config.Password,
	}
	for _, database := range []*testdb.Database{s.shop, s.restored} {
		address.Path = "/" + database.Name
		database.DSN = address.String()
	}
	return (&testdb.Database{Driver: testdb.PGX, DSN: dsn}).Open(s)
}

func (s *backupShell) useMariaDB() (server *sql.DB) {
	if !testdb.IsMariaDB(testdb.MySQL) {
		need.Missing(s, string(services.MariaDB), errors.New("the printed commands are MariaDB's"))
	}
	dsn := services.Value(s, services.MariaDB)
	config := testdb.Must(mysql.ParseDSN(dsn))(s)
	host, port, err := net.SplitHostPort(config.Addr)
	require.NoError(s, err)
	options := fmt.Sprintf("[client]\nprotocol=tcp\nhost=%s\nport=%s\nuser=%s\npassword=%q\n", host, port, config.User, config.Passwd)
	require.NoError(s, os.WriteFile(filepath.Join(s.dir, ".my.cnf"), []byte(options), 0o600))
	s.label, s.env = "MariaDB", []string{"PATH=" + services.ClientPath(s, services.MariaDB, "mariadb-dump", "mariadb"), "HOME=" + s.dir}
	for _, database := range []*testdb.Database{s.shop, s.restored} {
		config.DBName = database.Name
		database.DSN = config.FormatDSN()
	}
	return (&testdb.Database{Driver: testdb.MySQL, DSN: dsn}).Open(s)
}

// start begins the text's command for the server, and returns a channel that gets its result.
func (s *backupShell) start(text string) <-chan error {
	command := firstSubmatch(s.T, text, `(?m)^(.*)# `+s.label)
	command = regexp.MustCompile(`\bshop\b`).ReplaceAllString(command, s.shop.Name)
	command = regexp.MustCompile(`\brestored\b`).ReplaceAllString(command, s.restored.Name)
	ctx, cancel := context.WithTimeout(s.Context(), 2*patience)
	cmd, done := exec.CommandContext(ctx, "sh", "-c", command), make(chan error, 1)
	cmd.Dir, cmd.Env = s.dir, s.env
	cmd.WaitDelay = time.Minute // A child of the killed shell can keep its output open.
	go func() {
		defer cancel()
		output, err := cmd.CombinedOutput()
		if err != nil {
			err = fmt.Errorf("%s: %w\n%s", command, errors.Join(err, ctx.Err()), output)
		}
		done <- err
	}()
	return done
}

// disaster is a pipeline whose service stock has a backup, and has processed further events since.
type disaster struct {
	*pipeline
	shell       *backupShell
	replayStart time.Time
}

func newDisaster(t *testing.T, name services.Name, driver testdb.Driver, protection protection) *disaster {
	shell := newBackupShell(t, driver)
	d := &disaster{pipeline: newPipeline(newRigOn(t, name, shell.shop, allTables), protection, protection), shell: shell}
	d.deliver()
	return d
}

// takeBackup runs the dump while events flow. With the plain middlewares, the backup has unpublished outputs.
func (d *disaster) takeBackup() {
	d.replayStart = time.Now()
	d.restartStock(outboxPaused)
	d.changeAll()
	d.awaitNewest(allOrders(), d.stock)
	done := d.shell.start(failoverSection(d.T, "Taking a backup"))
	for waves := 0; len(done) == 0 && waves < 5; waves++ {
		d.changeAll()
	}
	require.NoError(d, <-done)
}

// makeCommitsToLose processes events whose outputs mail gets, and then events whose outputs stay unpublished.
func (d *disaster) makeCommitsToLose() {
	d.restartStock(outboxRunning)
	d.deliver()
	d.restartStock(outboxPaused)
	d.changeAll()
	d.awaitNewest(allOrders(), d.stock)
}

func (d *disaster) loadBackup(text string) {
	require.NoError(d, <-d.shell.start(text))
	d.stock.database, d.stock.db = d.shell.restored, d.shell.restored.Open(d)
	restored := d.applied(d.stock)
	for _, order := range allOrders() {
		require.GreaterOrEqual(d, restored.newest(order), 2, "the backup lacks events from before it")
	}
}

// restore follows the printed steps. New events keep arriving unless a step has paused the producer.
func (d *disaster) restore(replay func(*disaster)) {
	procedure.RestoreBackup.Follow(d.T,
		// Stop all instances.
		func(string) {
			d.stop()
			d.changeAll()
		},
		// Load the backup into an empty database.
		func(text string) {
			d.loadBackup(text)
			d.changeAll()
		},
		// Choose the replay's start.
		func(string) {},
		// Check what the replay repeats.
		func(string) {},
		// Make the replayed events arrive before the newer events.
		func(string) {
			replay(d)
			d.changeAll()
		},
		// Start the instances.
		func(string) { d.restartStock(outboxRunning) },
	)
	d.deliver()
}

func (d *disaster) replayAsTheBrokerNeeds() {
	if k, isKafka := d.server.(kafka); isKafka {
		k.rewind(d.replayStart)
	} else {
		d.replayByAResend()
	}
}

func (d *disaster) replayByAResend() {
	procedure.ReplayByResend.Follow(d.T,
		// Check that the producers can resend.
		func(string) { d.changeAll() },
		// Pause the producers.
		func(string) {},
		// Discard the consumer group's backlog.
		d.server.discardBacklog,
		// Resend all events since the replay's start.
		func(string) { d.resendSince(d.replayStart) },
		// Resume the producers.
		func(string) { d.changeAll() },
	)
}

func (d *disaster) wantEveryEventOnceAndInOrder() {
	require.Equal(d, d.versions, d.applied(d.stock), "stock")
	require.Equal(d, d.versions, d.applied(d.mail), "mail")
	d.wantNoFailures(d.stock, d.mail)
	d.Logf("%d events have taken effect once and in order, in both services", len(d.log))
}

func TestRestoredBackupLosesDoublesAndReordersNothing(t *testing.T) {
	t.Parallel()
	brokers, drivers := []services.Name{services.AMQP4}, []testdb.Driver{testdb.PGX}
	protections := []protection{withStaleRejection, withoutStaleRejection}
	if need.Long() {
		brokers, drivers = append(brokers, services.AMQP, services.Kafka), testdb.Remote
		protections = append(protections, withKeepOrder, withSequence)
	}
	for _, name := range brokers {
		for _, driver := range drivers {
			for _, protection := range protections {
				t.Run(fmt.Sprintf("%s-%s/%s", name, driver.Name, protection), func(t *testing.T) {
					t.Parallel()
					d := newDisaster(t, name, driver, protection)
					d.takeBackup()
					d.makeCommitsToLose()
					d.restore((*disaster).replayAsTheBrokerNeeds)
					d.wantEveryEventOnceAndInOrder()
				})
			}
		}
	}
}

func TestRestoreOnKafkaCanReplayByAResend(t *testing.T) {
	needLongForm(t)
	t.Parallel()
	d := newDisaster(t, services.Kafka, testdb.PGX, withStaleRejection)
	d.takeBackup()
	d.makeCommitsToLose()
	d.restore((*disaster).replayByAResend)
	d.wantEveryEventOnceAndInOrder()
}

// This is why the steps keep the service stopped until the replay is in place.
func TestReplayBehindNewerEventsIsDroppedAsStale(t *testing.T) {
	needLongForm(t)
	t.Parallel()
	d := newDisaster(t, services.Kafka, testdb.PGX, withStaleRejection)
	d.takeBackup()
	d.makeCommitsToLose()
	lost := d.versions.newest("0") - 1 // The newest events may be unacked, and would then be redelivered in time.
	d.restore(func(d *disaster) { d.resendSince(d.replayStart) })
	for order, versions := range d.applied(d.stock) {
		assert.NotContains(t, versions, lost, "order %s", order)
	}
}

// This is why the guide to the outbox derives the ids.
func TestReplayDoublesOutputsWithRandomIDs(t *testing.T) {
	needLongForm(t)
	t.Parallel()
	d := newDisaster(t, services.Kafka, testdb.PGX, withoutStaleRejection)
	d.stock.invoice = func(msg *message.Message) *message.Message {
		invoice := message.NewMessage(watermill.NewUUID(), msg.Payload)
		invoice.Metadata.Set("event_id", invoice.UUID)
		return invoice
	}
	d.takeBackup()
	d.makeCommitsToLose()
	d.restore((*disaster).replayAsTheBrokerNeeds)
	require.Equal(t, d.versions, d.applied(d.stock))
	for order, versions := range d.applied(d.mail) {
		assert.NotEmpty(t, without(versions, d.versions[order]), "doubled outputs of order %s", order)
	}
}

// The producer has lost two changes of each order, and the order "lost" altogether.
func TestRestoredProducersNewEventsTakeEffect(t *testing.T) {
	t.Parallel()
	drivers := []testdb.Driver{testdb.PGX}
	if need.Long() {
		drivers = testdb.Remote
	}
	testdb.On(t, drivers, func(t *testing.T, database *testdb.Database) {
		p := newPipeline(newRig(t, services.Kafka, database.Driver, allTables), withStaleRejection, withStaleRejection)
		db := database.Open(t)
		publishAll := func() {
			for _, order := range column(t, db, "SELECT id FROM orders") {
				p.publishVersion(order, testdb.Count(t, db, "SELECT version FROM orders WHERE id = '"+order+"'"))
			}
		}
		changeAll := func(statements ...string) {
			runScript(t, db, strings.Join(append([]string{"UPDATE orders SET version = version + 1"}, statements...), ";"))
			publishAll()
		}
		const createLost = "INSERT INTO orders (id) VALUES ('lost')"
		testdb.Exec(t, db, "CREATE TABLE orders (id varchar(20), version int DEFAULT 1)")
		changeAll("INSERT INTO orders (id) VALUES ('0'), ('1'), ('2')")
		testdb.Exec(t, db, "CREATE TABLE saved AS SELECT * FROM orders")
		changeAll(createLost)
		changeAll()
		runScript(t, db, "DELETE FROM orders; INSERT INTO orders SELECT * FROM saved")

		procedure.RestoreProducer.Follow(t,
			// Raise all versions.
			func(text string) { runScript(t, db, firstSubmatch(t, text, "(?s)```sql\n(.*?)```")) },
			// Advance the sequence of ids, which these random ids do not need.
			func(string) {},
			// Publish each entity's current state with a new event id.
			func(string) { publishAll() },
		)
		changeAll(createLost)
		p.deliver()
		p.awaitNewest([]string{"lost"}, p.mail)
		require.Equal(t, p.versions, p.applied(p.stock))
		require.Equal(t, p.versions, p.applied(p.mail))
	})
}
