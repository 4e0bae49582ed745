package operate_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"html"
	"math/rand/v2"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/seeds"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// These patterns find a link and the count that belongs to it, in one row of a table or anywhere on a page.
var (
	countOfRow   = regexp.MustCompile(`(?s)^<th scope="row"><a href="([^"]+)">.*data-label="(?:Held|Outputs)">(\d+)`)
	countInLink  = regexp.MustCompile(`href="([^"]+)">(?:blocks )?(\d+)(?: blocked| skipped messages?|)</a>`)
	countInBadge = regexp.MustCompile(`href="(held)"[^>]*>Held <span class="count">(\d+)`)
)

// rowsOf counts the rows on all pages of a list.
func (v *visitor) rowsOf(list string) (rows int) {
	v.Helper()
	for {
		page := v.get(list, wantPage{})
		if rows += strings.Count(page, `<th scope="row">`); !strings.Contains(page, "Next page") {
			return rows
		}
		list = linkTo(v, page, "Next page")
	}
}

// wantCountsToEqualLists follows each count of the console and of the command to its list, and returns how many it has
// followed.
func (v *visitor) wantCountsToEqualLists() (followed int) {
	v.Helper()
	overview, list := v.get(overviewPage, wantPage{}), v.get("held", wantPage{})
	links := append(countInLink.FindAllStringSubmatch(overview+list, -1), countInBadge.FindAllStringSubmatch(overview+list, -1)...)
	for row := range strings.SplitSeq(overview, "<tr>") {
		links = append(links, countOfRow.FindAllStringSubmatch(row, -1)...)
	}
	for _, link := range links {
		address := html.UnescapeString(link[1])
		assert.Equal(v, link[2], strconv.Itoa(v.rowsOf(address)), "the count of %s", address)
	}

	headline, _, _ := strings.Cut(v.held().wantSuccess(), ".")
	assert.Contains(v, overview, "<title>"+headline+" · ")
	assert.Contains(v, overview, "<h1>"+headline+"</h1>")
	for line := range strings.Lines(v.held("--json").wantSuccess()) {
		var c operate.Cause
		noError(v, json.Unmarshal([]byte(line), &c))
		command := []string{"list", "--json", "--handler", c.Handler, "--reason", string(c.Reason)}
		if c.Cause != "" {
			command = append(command, "--cause", c.Cause)
		}
		assert.Equal(v, c.Held, strings.Count(v.held(command...).wantSuccess(), "\n"), "held %s", command)
	}
	return len(links)
}

// whileRunning runs the service during work. Afterwards nothing changes the tables.
func (r *rig) whileRunning(options []middleware.PluginOption, work func(*rig)) {
	r.Helper()
	require.True(r, r.Run("service", func(t *testing.T) {
		running := &rig{T: t, db: r.db, store: r.store, broker: r.broker, subscriber: r.broker}
		running.run(options...)
		work(running)
	}))
}

// A service gets events out of order, with gaps, failures and reused keys. Then it stops, and operators repair at random.
func TestEveryLinkedCountEqualsItsList(t *testing.T) {
	t.Parallel()
	seed, rounds := seeds.FromEnv(t, "COUNTS_SEED"), 1
	if need.Long() {
		rounds = 20
	}
	failures := []error{errBug, middleware.Permanent(errors.New("the address is invalid"))}
	for n := range 3 * rounds {
		name := []string{"KeepOrder", "Sequence", "RejectStale"}[n%3]
		t.Run(fmt.Sprint(name, " ", n/3), func(t *testing.T) {
			t.Parallel()
			onRow(t, int(seed)+n, func(r *rig) {
				random := rand.New(rand.NewPCG(seed, uint64(n)))
				r.whileRunning(orderings[name], func(r *rig) {
					for order := range 12 {
						for _, number := range random.Perm(5)[:2+random.IntN(4)] {
							key := fmt.Sprint(order, "-", number)
							if random.IntN(3) == 0 || order == 0 {
								r.broken.Store(key, oneOf(random, failures...))
							}
							r.publish(fmt.Sprint("order-", order), number+1, key)
							if random.IntN(15) == 0 {
								r.publish("another order", number+1, key)
							}
						}
					}
				})
				for number := 1; number <= 8; number++ {
					r.refuse(oneOf(random, "sold", "paid"), oneOf(random, "no such topic", "too large"), number)
				}
				r.exec(fmt.Sprint("UPDATE output_messages SET attempts = 0 WHERE number % 3 = ", random.IntN(3)))
				r.join(r.store, "stock", "orders") // The overview has a row only for a handler that runs.
				v := r.mount(viewOnly)
				require.Greater(r, v.wantCountsToEqualLists(), 4, "the counts that were followed")
				for _, action := range []operate.Action{operate.Skip, operate.Restore, oneOf(random, operate.Drop, operate.Erase)} {
					if action != operate.Restore {
						r.some(operate.Skip, operate.Filter{})
					}
					r.some(action, operate.Filter{})
					v.wantCountsToEqualLists()
				}
			})
		})
	}
}

// holdAroundGaps holds events 3 and 4 of two orders whose event 2 is missing, and a failing event 1 before event 2 of two
// other orders. The service must have the option Sequence.
func (r *rig) holdAroundGaps() {
	r.Helper()
	for _, order := range []string{"a", "b"} {
		r.publish(order, 1, order+"1")
		r.publish(order, 3, order+"3", order+"4")
	}
	for _, order := range []string{"c", "d"} {
		r.broken.Store(order+"1", errBug)
		r.publish(order, 1, order+"1", order+"2")
	}
	r.want(8, "SELECT COUNT(*) FROM held_messages")
}

func TestEventsBehindOthersCountAsBlockedUnderSequence(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.whileRunning(orderings["Sequence"], (*rig).holdAroundGaps)
		v := r.mount(viewOnly)
		r.held().wantSuccess("4 messages are held, 4 are blocked")
		v.wantCountsToEqualLists()
		blocked := v.get("held?reason=behind", wantPage{text: "<h1>4 messages match"})
		assert.Equal(r, 4, strings.Count(blocked, "when unblocked"))
		assert.Equal(r, 2, v.rowsOf("held?reason=predecessor_missing"))
		assert.Equal(r, 1, v.rowsOf("held?reason=predecessor_missing&entity=a"))
	})
}

func TestMessageWhoseTurnHasComeIsNotCalledBlocked(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.hold("a", 1, deduplicator.Permanent)
		r.hold("a", 2, deduplicator.Behind)
		r.act(operate.Skip, 1, "a-1")
		v := r.mount(viewOnly)
		r.held().wantSuccess("1 message is held.", "unblocked")
		assert.NotContains(r, v.get("held", wantPage{text: ">Unblocked</span>"}), "when unblocked")
		v.wantCountsToEqualLists()
	})
}

func TestBlockedBacklogHidesNoHeldMessageFromTheBadge(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.holdMany(heldRows{handler: "stock", entity: "a", reason: "predecessor_missing", count: 1200})
		r.holdMany(heldRows{handler: "stock", entity: "b", reason: "predecessor_missing", count: 2})
		r.holdMany(heldRows{handler: "mail", reason: "failed", count: 1049})
		for _, page := range []string{overviewPage, "held", "audit"} {
			r.mount(viewOnly).get(page, wantPage{text: `<span class="count">1,051<`})
		}
		r.held().wantSuccess("1,051 messages are held, 1,200 are blocked")
	})
}

func TestManyHeldMessagesHideNoBlockedOnes(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		holdLanes := func(n int) {
			r.holdMany(heldRows{handler: "stock", entity: "new", reason: "predecessor_missing", count: n})
			r.exec("UPDATE held_messages SET entity = id WHERE entity = 'new'")
		}
		v := r.mount(viewOnly)
		holdLanes(1100)
		v.get("held", wantPage{text: "<h1>1,100 messages are held</h1>"})
		r.holdMany(heldRows{handler: "stock", entity: "a", reason: "predecessor_missing", count: 31})
		for _, page := range []string{overviewPage, "held"} {
			v.get(page, wantPage{text: "<h1>1,101 messages are held, 30 are blocked</h1>"})
		}
	})
}

func TestPagesSayWhenBlockedMessagesAreNotCounted(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.holdMany(heldRows{handler: "stock", reason: "predecessor_missing", count: 10_100})
	r.exec("UPDATE held_messages SET entity = id")
	r.holdMany(heldRows{handler: "stock", entity: "a", reason: "predecessor_missing", count: 31})
	for _, page := range []string{overviewPage, "held"} {
		shown := r.mount(viewOnly).get(page, wantPage{text: "messages are held, more may be blocked</h1>"})
		assert.NotContains(t, shown, "nothing is blocked")
	}
	r.held().wantSuccess("10,101 messages are held, 30 are blocked")
}

func TestCausesDescribeTheOldestHeldAndTheOldestBlockedMessage(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.hold("a", 3, deduplicator.Missing)
		r.hold("a", 4, deduplicator.Missing)
		r.hold("b", 2, deduplicator.Behind)
		r.hold("b", 1, deduplicator.Permanent)
		r.hold("", 0, deduplicator.Permanent)
		r.hold("a", 5, deduplicator.Missing)
		r.exec("UPDATE held_messages SET error = message_key, cause = ''")
		var got []string
		for _, c := range must(operate.Causes(r.Context(), r.store))(r) {
			got = append(got, fmt.Sprint(c.Held, " ", c.Reason, " ", c.Error))
		}
		assert.Equal(r, []string{"3 behind a-4", "2 permanent b-1", "1 predecessor_missing a-3"}, got)
	})
}
