package changes_test

import (
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/procedure"
)

// handlerKind is a row of the table in "Repairing a handler".
type handlerKind struct {
	name       string
	row        int // counted from 0
	protection protection

	keepsAll   bool // Every event takes effect.
	keepsOrder bool // No event takes effect after a newer one.
}

func (k handlerKind) String() string { return k.name }

var (
	anyOrder      = handlerKind{"any order", 0, withoutStaleRejection, true, false}
	sequence      = handlerKind{"Sequence", 1, withSequence, true, true}
	guardedState  = handlerKind{"state with stale rejection", 2, withStaleRejection, false, true}
	plainState    = handlerKind{"state without stale rejection", 3, withoutStaleRejection, false, true}
	everyChange   = handlerKind{"every change in order", 4, withoutStaleRejection, true, true}
	keepOrderKind = handlerKind{"KeepOrder", 4, withKeepOrder, true, true}
)

// loss is a pipeline whose service stock misses events. The service audit reads the orders too, and misses none.
type loss struct {
	*pipeline
	kind        handlerKind
	audit       consumer
	stopAudit   func()
	repairStart time.Time

	// resendAll brings all events since a time to stock again. By default the producer resends them.
	resendAll func(start time.Time)
}

// newLoss delivers events before and after the repair's start.
func newLoss(r *rig, kind handlerKind) *loss {
	l := &loss{pipeline: newPipeline(r, kind.protection, withoutStaleRejection), kind: kind}
	l.resendAll = l.resendSince
	l.audit = l.newConsumer(testdb.Create(r, r.database.Driver), "audit", "orders", withoutStaleRejection)
	l.stopAudit = l.run(l.audit)
	l.deliver()
	l.repairStart = time.Now()
	l.deliver()
	return l
}

// loseBacklog lets the broker lose two events of each order, while stock is stopped.
func (l *loss) loseBacklog() {
	l.stop()
	l.changeAll()
	l.changeAll()
	l.awaitNewest(allOrders(), l.audit)
	l.stopAudit()
	l.server.loseBacklog()
	l.startStock()
	l.run(l.audit)
	l.connectProducer()
	l.overtake(allOrders())
	require.Equal(l, []int{1, 2}, l.applied(l.stock)[allOrders()[orders-1]], "the broker has lost nothing")
}

// overtake gives stock a newer event for half of the orders that miss some. The others miss their newest event.
func (l *loss) overtake(affected []string) {
	half := affected[:len(affected)/2]
	l.change(half...)
	if l.kind.protection != withSequence {
		l.awaitNewest(half, l.stock)
	}
}

// linkedRepair matches the anchor in the second column of a table's row.
var linkedRepair = regexp.MustCompile(`(?m)^\|[^|]*\| \[.*?\]\([^#]*#(.*?)\)`)

// repair follows the section that the table names for the handler.
func (l *loss) repair() {
	rows := linkedRepair.FindAllStringSubmatch(lostMessagesSection(l.T, "Repairing a handler"), -1)
	require.Len(l, rows, 5)
	switch anchor := rows[l.kind.row][1]; anchor {
	case "resending-all-events":
		procedure.ResendAll.Follow(l.T,
			// Resend all events since that time.
			func(string) { l.resendAll(l.repairStart) },
			// Catch up.
			func(string) { l.awaitNone("backlog", l.backlogOfStock) },
		)
	case "resending-the-newest-events":
		procedure.ResendNewest.Follow(l.T,
			// Pause the producers.
			func(string) {},
			// Resend only the newest event.
			func(string) { l.resendNewest() },
			// Resume the producers.
			func(string) {},
		)
	case "rebuilding-a-table":
		procedure.RebuildTable.Follow(l.T,
			// Drain the topic.
			func(string) { l.drainStock() },
			// Delete the handler's rows, keys and versions.
			func(text string) {
				runScript(l.T, l.stock.db, firstSubmatch(l.T, text, "(?s)```sql\n(.*?)```"))
			},
			// Resend all events since the very first.
			func(string) { l.resendAll(l.log[0].at) },
			// Start the instances.
			func(string) { l.startStock() },
		)
	default:
		l.Fatalf("no test follows the repair #%s", anchor)
	}
}

func (l *loss) resendNewest() {
	for _, e := range l.since(l.repairStart) {
		if e.Version == l.versions.newest(e.OrderID) {
			l.publishEvent(e)
		}
	}
}

func (l *loss) backlogOfStock() []string {
	if l.server.backlog(l.prefix+"orders", l.prefix+"stock") > 0 {
		return []string{"stock"}
	}
	return nil
}

func (l *loss) drainStock() {
	l.awaitNone("backlog after a stop", func() []string {
		l.awaitNone("backlog", l.backlogOfStock)
		l.stop()
		left := l.backlogOfStock()
		if left != nil {
			l.startStock()
		}
		return left
	})
}

// wantPromisedResults checks the results that the table promises. A further event of each order shows that the repair
// has passed.
func (l *loss) wantPromisedResults() {
	l.deliver()
	ofMail := l.applied(l.mail)
	for order, applied := range l.applied(l.stock) {
		all := l.versions[order]
		require.Empty(l, without(applied, all), "doubled events of order %s", order)
		require.Empty(l, without(ofMail[order], all), "doubled outputs of order %s", order)
		require.Subset(l, ofMail[order], applied, "outputs of order %s", order)
		if l.kind.keepsAll {
			require.ElementsMatch(l, all, applied, "events of order %s", order)
		}
		if l.kind.keepsOrder {
			require.IsIncreasing(l, applied, "events of order %s", order)
			require.Equal(l, all[len(all)-2:], applied[len(applied)-2:], "the repair has left order %s in an old state", order)
		}
	}
	l.awaitNewest(allOrders(), l.audit)
	require.Equal(l, l.versions, l.applied(l.audit), "another consumer group")
	l.wantNoFailures(l.stock, l.mail, l.audit)
}

func TestLostMessagesAreRepaired(t *testing.T) {
	kinds := []handlerKind{plainState, everyChange, anyOrder, guardedState}
	if need.Long() {
		kinds = append(kinds, sequence, keepOrderKind)
	}
	casesOnBrokers(t, kinds, func(r *rig, kind handlerKind) {
		l := newLoss(r, kind)
		procedure.RepairLoss.Follow(r.T,
			// Find the cause.
			func(string) {},
			// Run every consumer group again.
			func(string) { l.loseBacklog() },
			// Repair each handler.
			func(string) { l.repair() },
		)
		l.wantPromisedResults()
	})
}

// This is why a handler without stale rejection gets only the newest events.
func TestResendOfAllEventsLeavesAnOldStateWithoutStaleRejection(t *testing.T) {
	needLongForm(t)
	casesOnBrokers(t, []handlerKind{plainState}, func(r *rig, kind handlerKind) {
		l := newLoss(r, kind)
		l.loseBacklog()
		l.resendSince(l.repairStart)
		l.deliver()
		require.Equal(r, []int{1, 2, 5, 3, 4, 6}, l.applied(l.stock)["0"])
	})
}

func TestCurrentStateReplacesLostEventsThatTheProducerHasNotKept(t *testing.T) {
	needLongForm(t)
	casesOnBrokers(t, []handlerKind{guardedState}, func(r *rig, kind handlerKind) {
		require.NotEmpty(r, lostMessagesSection(r.T, "If the producer cannot resend"))
		l := newLoss(r, kind)
		l.loseBacklog()
		for _, order := range allOrders() {
			l.publishVersion(order, l.versions.newest(order))
		}
		l.deliver()
		for _, c := range []consumer{l.stock, l.mail} {
			require.Equal(r, []int{1, 2, 5, 6}, l.applied(c)["0"], "an order that had its newest state")
			require.Equal(r, []int{1, 2, 4, 5}, l.applied(c)["9"], "an order that lacked it")
		}
	})
}

// runSecondDeployment starts a copy of stock with a database of its own. It returns once the copy has taken several events
// from each order of its shard, and reports those orders.
func (l *loss) runSecondDeployment() (stop func(), affected []string) {
	staging := l.newConsumer(testdb.Create(l, l.database.Driver), "stock", "orders", withoutStaleRejection)
	staging.invoice = derivedInvoice
	stop = l.run(staging)
	l.awaitNone("the second deployment has too few events", func() []string {
		l.changeAll()
		taken := l.applied(staging)
		affected = slices.DeleteFunc(allOrders(), func(order string) bool { return len(taken[order]) < 3 })
		if len(affected) < 2 {
			return allOrders()
		}
		return nil
	})
	if l.kind.protection != withSequence {
		l.awaitNewest(allOrders(), l.stock, staging)
	}
	return stop, affected
}

func TestEventsThatAnotherDeploymentHasReadAreRepaired(t *testing.T) {
	kinds := []handlerKind{guardedState, anyOrder}
	if need.Long() {
		kinds = append(kinds, plainState, everyChange, sequence, keepOrderKind)
	}
	casesOnBrokers(t, kinds, func(r *rig, kind handlerKind) {
		l, text := newLoss(r, kind), lostMessagesSection(r.T, "After another deployment has read the shards")
		if k, isKafka := r.server.(kafka); isKafka {
			require.Contains(r, text, "#replaying-by-a-rewind")
			l.resendAll = func(start time.Time) {
				wasRunning := len(l.running) > 0
				l.stop()
				k.rewind(start)
				if wasRunning {
					l.startStock()
				}
			}
		}
		stop, affected := l.runSecondDeployment()
		procedure.TakeShardsBack.Follow(r.T,
			// Stop the other deployment.
			func(string) {
				stop()
				l.overtake(affected)
				require.NotEqual(r, l.versions, l.applied(l.stock), "stock has missed nothing")
			},
			// Choose an earlier time.
			func(string) {},
			// Check what the other deployment has done.
			func(string) {},
			// Repair each handler.
			func(string) { l.repair() },
		)
		l.wantPromisedResults()
	})
}
