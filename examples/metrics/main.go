// Metrics needs the plugin; examples/service has metrics on the plain middlewares. It is a service with metrics for
// Prometheus, and with sales that come twice or fail, so that the dashboard of docs/grafana has something to show.
// It needs no server:
//
//	go run ./examples/metrics
package main

import (
	"context"
	"database/sql"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
	"github.com/ThreeDotsLabs/watermill/pubsub/gochannel"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"
	_ "modernc.org/sqlite"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
)

func main() {
	address := flag.String("address", "127.0.0.1:2112", "where Prometheus finds the metrics")
	flag.Parse()
	ctx := context.Background()
	db := must(sql.Open("sqlite", ":memory:"))
	db.SetMaxOpenConns(1)
	store := must(deduplicator.Open(ctx, db))
	key := deduplicator.FromMetadata("event_id")
	router := message.NewDefaultRouter(watermill.NopLogger{})
	router.AddPlugin(plugin.SignalsHandler)

	// These lines are all that the metrics need.
	meters := metric.NewMeterProvider(metric.WithReader(must(prometheus.New())))
	report := telemetry.Report(meters, nil)
	router.AddPlugin(middleware.Deduplicate(store, key, report, middleware.AnyOrder(), middleware.ExceptHandlers("mails")))
	http.Handle("/metrics", promhttp.Handler())
	go func() { log.Fatal(http.ListenAndServe(*address, nil)) }()

	broker := gochannel.NewGoChannel(gochannel.Config{}, watermill.NopLogger{})
	router.AddHandler("stock", "sales", broker, "parcels", broker, func(msg *message.Message) ([]*message.Message, error) {
		if strings.HasSuffix(msg.Metadata.Get("event_id"), "7") {
			return nil, errors.New("no such product")
		}
		return []*message.Message{msg.Copy()}, nil
	})
	// This handler has the plain middlewares instead of the plugin, and so a poison queue.
	quiet := middleware.Logger(watermill.NopLogger{})
	router.AddConsumerHandler("mails", "parcels", broker, sendMail).AddMiddleware(
		must(middleware.NewFailureHandling(store, broker, nil, "parcels.mails.poison", report, quiet)),
		must(middleware.NewDeduplication(store, key, report, quiet, middleware.NoDatabaseEffects("mails"))),
	)
	go func() {
		<-router.Running()
		log.Printf("http://%s/metrics", *address)
		for n := 0; ; n++ {
			sale := message.NewMessage(watermill.NewUUID(), nil)
			sale.Metadata.Set("event_id", strconv.Itoa(n/2)) // each comes twice
			if err := broker.Publish("sales", sale); err != nil {
				return // the router has closed it
			}
			time.Sleep(20 * time.Millisecond)
		}
	}()
	if err := router.Run(ctx); err != nil {
		log.Fatal(err)
	}
}

func sendMail(*message.Message) error {
	switch rand.IntN(30) {
	case 0:
		return middleware.Permanent(errors.New("no such address"))
	case 1:
		return fmt.Errorf("mail server: %w", deduplicator.ErrUnavailable)
	default:
		return nil
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
