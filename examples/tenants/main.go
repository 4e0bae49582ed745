// Tenants needs the plugin. It serves several tenants from Kafka, each with its own PostgreSQL database. An outage of one
// database stops only that tenant. See docs/operations/hosted.md#one-store-per-database.
//
//	export BROKER_URL=kafka://localhost:9092
//	export DSN_eu='postgres://db1/shop?connect_timeout=10' DSN_us='postgres://db2/shop?connect_timeout=10'
//	go run ./examples/tenants eu us
//
// Tenant "eu" reads the topic "orders.eu". Each database needs this table:
//
//	CREATE TABLE history (number bigserial PRIMARY KEY, order_id text, event text);
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"
)

func main() {
	address := flag.String("metrics", "127.0.0.1:2112", "`address` of the metrics endpoint")
	flag.Parse()
	if err := run(*address, flag.Args()); err != nil {
		log.Fatal(err)
	}
}

func run(metricsAddress string, names []string) error {
	tenants, err := tenantsFromEnvironment(names)
	if err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	exporter, err := prometheus.New()
	if err != nil {
		return err
	}
	meters := metric.NewMeterProvider(metric.WithReader(exporter))
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", metricsAddress)
	if err != nil {
		return err
	}
	fmt.Printf("http://%s/metrics\n", listener.Addr())

	var running sync.WaitGroup
	for _, tenant := range tenants {
		running.Go(func() { tenant.serve(ctx, meters) })
	}
	server := &http.Server{Handler: promhttp.Handler(), ReadHeaderTimeout: 10 * time.Second}
	context.AfterFunc(ctx, func() { _ = server.Close() })
	err = server.Serve(listener)
	stop()
	running.Wait()
	if errors.Is(err, http.ErrServerClosed) {
		return nil
	}
	return err
}

func tenantsFromEnvironment(names []string) ([]tenant, error) {
	brokerURL := os.Getenv("BROKER_URL")
	if brokerURL == "" || len(names) == 0 {
		return nil, errors.New("set BROKER_URL, and name the tenants as arguments")
	}
	var tenants []tenant
	for _, name := range names {
		dsn := os.Getenv("DSN_" + name)
		if dsn == "" {
			return nil, fmt.Errorf("tenant %q has no database: set DSN_%s", name, name)
		}
		tenants = append(tenants, tenant{name: name, dsn: dsn, brokerURL: brokerURL})
	}
	return tenants, nil
}
