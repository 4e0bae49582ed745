// Command service is the process that the benchmarks measure. Its argument is a workload.Config. With the build tag
// "released" it compiles against the last release, so that two versions can run the same program.
package main

import (
	"bufio"
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"runtime"
	"strings"
	"sync/atomic"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/distant"
	"github.com/watermillidempotent/watermill-idempotent/tests/bench/workload"
)

type service struct {
	config workload.Config
	dialer distant.Dialer
	db     *sql.DB
	store  *deduplicator.Store
	fixed  atomic.Bool
	done   atomic.Int64 // messages, for Config.Turn

	publisher message.Publisher // The first CommandPublish opens it.
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: service CONFIG; the benchmarks in tests/bench start it")
	}
	ctx, s := context.Background(), &service{}
	check(json.Unmarshal([]byte(os.Args[1]), &s.config))
	s.db = s.openDatabase()
	pool := cmp.Or(s.config.PoolSize, max(16, s.config.Concurrency)+8)
	s.db.SetMaxOpenConns(pool)
	s.db.SetMaxIdleConns(pool)
	var options []deduplicator.Option
	if s.config.MariaDB {
		options = append(options, deduplicator.Isolation(sql.LevelReadCommitted))
	}
	s.store = must(deduplicator.Open(ctx, s.db, options...))

	go s.run(ctx)
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); { // The input ends with the benchmark.
		fmt.Println(s.execute(ctx, commands.Text()))
	}
}

func (s *service) run(ctx context.Context) {
	switch s.config.Mode {
	case workload.Plugin:
		s.runPlugin(ctx)
	case workload.Plain:
		s.runPlain(ctx)
	case workload.Middleware:
		s.runOnWatermillsClient(ctx, s.withDeduplication())
	case workload.FailureHandling, workload.WatermillsRetry:
		s.runOnWatermillsClient(ctx, s.sellProtected, s.wholeSetUp()...)
	case workload.Readme:
		s.runReadme(ctx)
	case workload.CQRS:
		s.runLayout(ctx)
	case workload.Producer:
	case workload.LoadOnMiddlewares, workload.LoadOnPlugin:
		fmt.Println(s.healthyRate(ctx))
	case workload.HandWritten:
		s.runOnWatermillsClient(ctx, s.deduplicateByHand)
	case workload.Workers:
		s.runWorkers(ctx)
	case workload.BatchConsumer:
		s.runBatchConsumer(ctx)
	case workload.Ceiling:
		s.runCeiling(ctx)
	case workload.OutboxThroughput:
		fmt.Println(s.newOutboxRig().throughput(ctx))
	case workload.OutboxRefused:
		fmt.Println(s.newOutboxRig().delayBehindRefused(ctx))
	case workload.OutboxLatency:
		fmt.Println(s.newOutboxRig().idleLatency(ctx))
	case workload.OutboxRowsRead:
		fmt.Println(s.newOutboxRig().rowsRead(ctx))
	default:
		log.Fatalf("unknown mode %q", s.config.Mode)
	}
}

func (s *service) execute(ctx context.Context, line string) float64 {
	command, argument, _ := strings.Cut(line, " ")
	switch command {
	case workload.CommandPublish:
		return s.publishRate()
	case workload.CommandCPU:
		return cpuMicros()
	case workload.CommandAllocations:
		return allocations()
	case workload.CommandGoroutines:
		return float64(runtime.NumGoroutine())
	case workload.CommandConnections:
		return float64(sockets() - s.db.Stats().OpenConnections)
	case workload.CommandRoundTrips:
		return float64(s.dialer.RoundTrips())
	case workload.CommandProfile:
		profile(argument)
	case workload.CommandHeap:
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return float64(stats.HeapAlloc) / (1 << 20)
	case workload.CommandRetry:
		s.fixed.Store(true)
		plan := must(operate.Preview(ctx, s.store, operate.Retry, operate.Filter{}))
		_, _, err := operate.Do(ctx, s.store, plan, "benchmark", "")
		check(err)
	default:
		log.Fatalf("unknown command %q", command)
	}
	return 0
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[V any](value V, err error) V {
	check(err)
	return value
}
