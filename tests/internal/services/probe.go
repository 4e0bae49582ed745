package services

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	_ "github.com/jackc/pgx/v5/stdlib" // driver "pgx"
	amqp "github.com/rabbitmq/amqp091-go"
)

// probeLimit bounds one attempt: a paused server accepts connections and then
// says nothing.
const probeLimit = 3 * time.Second

func probePostgres(ctx context.Context, dsn string) error {
	_, err := postgresVersion(ctx, dsn)
	return err
}

func postgresVersion(ctx context.Context, dsn string) (version string, err error) {
	db, err := sql.Open("pgx", dsn)
	if err != nil {
		return "", errors.New("malformed DSN") // the driver's text may quote it
	}
	defer func() { _ = db.Close() }()
	// The simple protocol leaves no prepared statement behind on a pooler's connection.
	err = db.QueryRowContext(ctx, "SHOW server_version", pgx.QueryExecModeSimpleProtocol).Scan(&version)
	return version, err
}

func probeMySQL(ctx context.Context, dsn string) error {
	_, err := mysqlVersion(ctx, dsn)
	return err
}

func mysqlVersion(ctx context.Context, dsn string) (version string, err error) {
	cfg, err := mysql.ParseDSN(dsn)
	if err != nil {
		return "", errors.New("malformed DSN")
	}
	cfg.Logger = &mysql.NopLogger{} // a server that is still starting is no news
	connector, err := mysql.NewConnector(cfg)
	if err != nil {
		return "", err
	}
	db := sql.OpenDB(connector)
	defer func() { _ = db.Close() }()
	err = db.QueryRowContext(ctx, "SELECT VERSION()").Scan(&version)
	return version, err
}

func probeAMQP(ctx context.Context, url string) error {
	_, err := rabbitVersion(ctx, url)
	return err
}

func rabbitVersion(ctx context.Context, url string) (string, error) {
	conn, err := amqp.DialConfig(url, amqp.Config{Dial: dialer{ctx}.Dial})
	if err != nil {
		return "", err
	}
	defer func() { _ = conn.Close() }()
	version, _ := conn.Properties["version"].(string)
	_, err = conn.Channel()
	return version, err
}

func probeKafka(ctx context.Context, brokers string) error {
	cfg := sarama.NewConfig()
	cfg.Version = sarama.V2_1_0_0
	cfg.Metadata.Retry.Max = 0
	cfg.Metadata.Full = false
	cfg.Net.Proxy.Enable, cfg.Net.Proxy.Dialer = true, dialer{ctx}
	client, err := sarama.NewClient(strings.Split(brokers, ","), cfg)
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }()
	// A broker answers before it has registered with the controller.
	if err := client.RefreshMetadata(); err != nil {
		return err
	}
	if len(client.Brokers()) == 0 {
		return errors.New("no broker has registered yet")
	}
	_, err = client.Controller()
	return err
}

func probeRedis(ctx context.Context, addr string) error {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	if deadline, ok := ctx.Deadline(); ok {
		_ = conn.SetDeadline(deadline)
	}
	if _, err := conn.Write([]byte("PING\r\n")); err != nil {
		return err
	}
	line, err := bufio.NewReader(conn).ReadString('\n')
	if err == nil && !strings.HasPrefix(line, "+PONG") {
		err = fmt.Errorf("answer %q", strings.TrimSpace(line))
	}
	return err
}

func probePrometheus(ctx context.Context, url string) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/-/ready", nil)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err == nil && response.StatusCode != http.StatusOK {
		err = errors.New(response.Status)
	}
	if response != nil {
		_ = response.Body.Close()
	}
	return err
}

// dialer opens connections that end with the context, for clients that take
// none: closing the socket ends whatever they wait for.
type dialer struct{ ctx context.Context }

func (d dialer) Dial(network, addr string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(d.ctx, network, addr)
	if err == nil {
		context.AfterFunc(d.ctx, func() { _ = conn.Close() })
	}
	return conn, err
}

// ask runs one probe, for at most probeLimit.
func ask(ctx context.Context, probe func(context.Context, string) error, value string) error {
	ctx, cancel := context.WithTimeout(ctx, probeLimit)
	defer cancel()
	return probe(ctx, value)
}

func probeChromium(ctx context.Context, url string) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/json/version", nil)
	if err != nil {
		return err
	}
	answer, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	return answer.Body.Close()
}
