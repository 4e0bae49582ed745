package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/url"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill-amqp/v2/pkg/amqp"
	"github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	amqp091 "github.com/rabbitmq/amqp091-go"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/sqlhook"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/ordering/kafkashard"
)

// startBroker starts a Kafka in this process, unless there is another broker.
func (s *shop) startBroker() (stop func(), err error) {
	if s.Broker != "" {
		if !strings.Contains(s.Broker, "://") {
			s.Broker = "kafka://" + s.Broker
		}
		return func() {}, nil
	}
	cluster, err := kfake.NewCluster(kfake.NumBrokers(1))
	if err != nil {
		return nil, err
	}
	s.Broker = "kafka://" + cluster.ListenAddrs()[0]
	return cluster.Close, nil
}

// topic returns a name that no other run has.
func (s shop) topic(name string) string { return filepath.Base(s.Dir) + "-" + s.Name + "-" + name }

// group returns the handler's consumer group, which no other run has.
func (s shop) group(handlerName string) string { return s.topic(handlerName) }

// connect opens whichever broker the URL names.
func (s shop) connect(config broker.Config) (*broker.Publisher, *broker.Subscriber, error) {
	config.Shards, config.Key = 1, ordering.FromMetadata("order_id")
	// With a static membership, the next worker replaces a crashed one without waiting for its session to expire.
	config.Kafka = func(c *kafkashard.Config) { c.Options = append(c.Options, kgo.InstanceID("worker")) }
	config.WatermillKafka = func(c *sarama.Config) { c.Consumer.Group.InstanceId = "worker" }
	config.WatermillAMQP = func(c *amqp.Config) { c.Consume.Qos.PrefetchCount = 100 } // Concurrency needs more than 1.
	config.WatermillClients = s.WatermillClients
	return broker.Open(s.Broker, config, s.logger())
}

// deleteTopics cleans up after a run, as far as it can. A service has no need for this, so it takes the brokers' own
// clients, with the connection settings that package broker derives from the URL.
func (s shop) deleteTopics(ctx context.Context) {
	publisher, _, err := broker.Open(s.Broker, broker.Config{
		RabbitMQ: s.deleteQueues,
		Kafka:    func(c *kafkashard.Config) { s.deleteKafkaTopics(ctx, c) },
	}, nil)
	if err == nil {
		_ = publisher.Close()
	}
}

func (s shop) deleteKafkaTopics(ctx context.Context, config *kafkashard.Config) {
	client, err := kgo.NewClient(append([]kgo.Opt{kgo.SeedBrokers(config.Brokers...)}, config.Options...)...)
	if err != nil {
		return
	}
	defer client.Close()
	request := kmsg.NewPtrDeleteTopicsRequest()
	request.TopicNames = []string{s.topic("orders"), s.topic("invoices"), s.topic("poison")}
	for _, topic := range request.TopicNames {
		request.Topics = append(request.Topics, kmsg.DeleteTopicsRequestTopic{Topic: &topic})
	}
	_, _ = request.RequestWith(ctx, client)
}

func (s shop) deleteQueues(config *amqpshard.Config) {
	conn, err := amqp091.DialConfig(config.URLs[0], config.Connection)
	if err != nil {
		return
	}
	defer conn.Close() //nolint:errcheck // nobody minds
	ch, err := conn.Channel()
	if err != nil {
		return
	}
	poisonQueue := handler{name: statusHandler, from: s.topic("poison")}
	for _, h := range append(s.handlers(), poisonQueue) { // the exchange of a topic goes with its last group
		group := h.from + "." + s.group(h.name)
		_, _ = ch.ExchangeDelete(group, false, false), ch.ExchangeDelete(group+".unrouted.1", false, false)
		for _, queue := range []string{".000", ".unrouted"} {
			_, _ = ch.QueueDelete(group+queue, false, false, false)
		}
	}
}

const inStock = 1000

// createDatabase returns the shop's database as it is before the first order.
func (s shop) createDatabase(ctx context.Context) (*sql.DB, error) {
	if s.Database != "" {
		server, err := sql.Open(s.driver(), s.Database)
		if err != nil {
			return nil, err
		}
		defer server.Close() //nolint:errcheck // nothing is open
		for _, statement := range []string{"DROP DATABASE IF EXISTS ", "CREATE DATABASE "} {
			if _, err := server.ExecContext(ctx, statement+"orders_"+s.Name); err != nil {
				return nil, err
			}
		}
	}
	db, err := s.openDatabase()
	if err != nil {
		return nil, err
	}
	statements := []string{
		"CREATE TABLE orders (id integer PRIMARY KEY, status integer NOT NULL, invoiced integer NOT NULL, mails integer NOT NULL)",
		"CREATE TABLE products (id integer PRIMARY KEY, stock integer NOT NULL)",
		"CREATE TABLE end_markers (id varchar(40) NOT NULL)",
	}
	for id := 1; id <= orders; id++ {
		statements = append(statements, fmt.Sprintf("INSERT INTO orders VALUES (%d, 0, 0, 0)", id), fmt.Sprintf("INSERT INTO products VALUES (%d, %d)", id, inStock))
	}
	for _, statement := range statements {
		if _, err := db.ExecContext(ctx, statement); err != nil {
			return nil, errors.Join(err, db.Close())
		}
	}
	return db, nil
}

func (s shop) openDatabase() (*sql.DB, error) {
	name := "orders_" + s.Name
	dsn := "file:" + filepath.Join(s.Dir, name) + "?_txlock=immediate&_pragma=busy_timeout(10000)&_pragma=journal_mode(WAL)"
	switch s.driver() {
	case "pgx":
		address, err := url.Parse(s.Database)
		if err != nil {
			return nil, err
		}
		address.Path = name
		dsn = address.String()
	case "mysql":
		config, err := mysql.ParseDSN(s.Database)
		if err != nil {
			return nil, err
		}
		config.DBName = name
		dsn = config.FormatDSN()
	}
	// A service would use pgxstore.OpenDB on PostgreSQL. This one wraps a plain driver, to lose answers to commits.
	db, err := sql.Open(s.driver(), dsn)
	if err != nil {
		return nil, err
	}
	pool := sql.OpenDB(sqlhook.Wrap(sqlhook.Borrow(db), loseAnswers()))
	pool.SetMaxOpenConns(20)
	pool.SetMaxIdleConns(20)
	return pool, nil
}

func (s shop) driver() string {
	switch {
	case s.Database == "":
		return "sqlite"
	case strings.Contains(s.Database, "://"):
		return "pgx"
	}
	return "mysql"
}

var placeholder = regexp.MustCompile(`\$\d`)

// exec runs a statement and reports whether it has changed something.
func (s shop) exec(tx *sql.Tx, query string, args ...any) (changed bool, err error) {
	if s.driver() == "mysql" {
		query = placeholder.ReplaceAllString(query, "?")
	}
	result, err := tx.Exec(query, args...)
	if err != nil {
		return false, err
	}
	rows, err := result.RowsAffected()
	return rows > 0, err
}
