// Command idle is a service that gets no messages. BenchmarkIdle builds it against today's code and against a release.
// Its arguments are a PostgreSQL DSN and the number of handlers. It prints 0 when it runs, and then answers each line of
// its input, which names a counter, with what that has counted since it was last asked.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// counters is the pool's tracer, and the subscriber of all handlers.
type counters struct {
	statements, rows atomic.Int64
	aside            atomic.Int64 // Seconds that handlers have stood aside.
}

func (c *counters) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	c.statements.Add(1)
	return ctx
}

func (c *counters) TraceQueryEnd(_ context.Context, _ *pgx.Conn, data pgx.TraceQueryEndData) {
	if data.CommandTag.Select() {
		c.rows.Add(data.CommandTag.RowsAffected())
	}
}

func (c *counters) Subscribe(ctx context.Context, _ string) (<-chan *message.Message, error) {
	go func() { // It ends with the process.
		for range time.Tick(time.Second) {
			if isAside, _ := prefetch.ReaderFrom(ctx).Aside(); isAside {
				c.aside.Add(1)
			}
		}
	}()
	return make(chan *message.Message), nil
}

func (c *counters) Close() error { return nil }

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: idle DSN HANDLERS; BenchmarkIdle starts it")
	}
	ctx, c := context.Background(), &counters{}
	config := must(pgx.ParseConfig(os.Args[1]))
	config.Tracer = c
	db := stdlib.OpenDB(*config)
	db.SetMaxOpenConns(8)
	db.SetMaxIdleConns(8)

	router := must(message.NewRouter(message.RouterConfig{}, watermill.NopLogger{}))
	router.AddPlugin(middleware.Deduplicate(must(deduplicator.Open(ctx, db)), deduplicator.FromMetadata("id"), middleware.AnyOrder()))
	for i := range must(strconv.Atoi(os.Args[2])) {
		name := fmt.Sprint("handler-", i)
		router.AddConsumerHandler(name, name, c, func(*message.Message) error { return nil })
	}
	go func() { log.Fatal(router.Run(ctx)) }()
	<-router.Running()
	fmt.Println(0)

	byName := map[string]*atomic.Int64{"statements": &c.statements, "rows": &c.rows, "aside": &c.aside}
	for names := bufio.NewScanner(os.Stdin); names.Scan(); {
		fmt.Println(byName[names.Text()].Swap(0))
	}
}

func must[V any](value V, err error) V {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
