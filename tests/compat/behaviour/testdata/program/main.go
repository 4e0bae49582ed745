// Program runs one case on the public API, and reports what has become of the message. The tests add the set-ups of the
// last release's manual, and build it against that release and against the checkout.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"runtime/debug"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
	"github.com/watermillidempotent/watermill-idempotent/tests/compat/behaviour/scenario"
)

var job scenario.Job

// The names that the manual's code takes for granted.
var (
	ctx    = context.Background()
	logger = watermill.NewSlogLogger(nil)
	router = message.NewDefaultRouter(logger)

	key     = deduplicator.FromMetadata("event_id")
	entity  = ordering.FromMetadata("order_id")
	version = ordering.VersionFromMetadata("version")

	eventID, messageID, orderID = key, key, entity

	db         *sql.DB
	store      *deduplicator.Store
	publisher  message.Publisher
	subscriber initializingSubscriber
)

func useStore(d *sql.DB, s *deduplicator.Store) { db, store = d, s }

func main() {
	child.Main(func(settings []byte, _ func(string)) error {
		check(json.Unmarshal(settings, &job))
		check(os.Setenv("POSTGRES_DSN", job.ServiceDSN))
		finish(run())
		return nil
	})
}

func finish(outcome string) {
	fmt.Println(scenario.Report + outcome)
	os.Exit(0)
}

func abort(reason string) {
	debug.PrintStack()
	finish(scenario.Aborted + reason)
}

// run sends three events of one entity: a healthy one, the case's subject, and another healthy one.
func run() (outcome string) {
	server = connect()
	router.AddMiddleware(countNacks, poisonOnRequest, before(awaitProbe))
	for _, step := range job.Steps {
		check(steps[step]())
	}
	seen := newObserver()
	addHandler()
	go func() { check(router.Run(ctx)) }()
	<-router.Running()

	const first = event(1)
	first.send()
	mustAwait("the first event", func() bool { return seen.fateOf(first).effects > 0 && seen.unpublished() == 0 })

	subject := first + 1
	if job.Message == scenario.Duplicate {
		subject = first
	}
	deliver(subject, seen)
	maxNacks := int64(endlessNacks)
	if !await(patience, maxNacks, func() bool { return seen.fateOf(subject).isFinal() }) {
		maxNacks = deliveries // The subject is known to come back, and the next event only gets a chance to pass it.
	}
	held := seen.fateOf(subject).held // After the next event, a retry may find it stale at any time.

	next := subject + 1
	next.send()
	await(patience, maxNacks, func() bool { return seen.fateOf(next).isFinal() && seen.unpublished() == 0 })

	last := seen.fateOf(subject)
	last.held = held
	return fmt.Sprintf("%s; next %s%s", last, seen.fateOf(next), seen.outputsOf(subject))
}

// deliver brings the subject into its queue. If the case has an outage, it returns when that is over.
func deliver(subject event, seen *observer) {
	if job.Message.IsRequeued() {
		toPoison.Store(int64(subject))
		subject.send()
		mustAwait("the earlier dead letter", server.hasEarlier)
	}
	faulty.Store(int64(subject))
	if job.Handler.LosesDatabase() {
		switchDatabase("/off")
	}
	if job.Message.IsRequeued() {
		requeue()
	} else {
		subject.send()
	}
	if job.Handler.LosesDatabase() {
		endOutage(func() bool { return seen.fateOf(subject).hasLeft() })
	}
}

// endOutage restores the database once the subject has left its queue, has survived more nacks than the queue allows, or
// waits without being nacked.
func endOutage(hasLeft func() bool) {
	var timeouts, allowed int64 = shortestOutage, 1
	if job.Handler == scenario.Silence { // Each attempt takes a timeout, and then probes the database.
		timeouts = patience
	}
	if job.Broker.IsQuorum() {
		allowed = deliveries
	}
	await(timeouts, allowed+1, hasLeft)
	faulty.Store(0)
	db.SetMaxIdleConns(0) // Otherwise it would be chance whether a later attempt gets a broken connection.
	switchDatabase("/on")
}

func switchDatabase(position string) {
	check(must(http.Post(job.Switch+position, "", nil)).Body.Close())
}

func check(err error) {
	if err != nil {
		abort(err.Error())
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
