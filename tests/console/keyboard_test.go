package console_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

// holdOrders holds one event each of the orders 0 to 4.
func (q *quiet) holdOrders(t *testing.T) {
	t.Helper()
	for i := range 5 {
		key := fmt.Sprint(i, "-paid")
		held := heldstore.Message{
			Topic: "orders", Entity: fmt.Sprint("order-", i), Reason: heldstore.Permanent, Error: "no such customer",
			Message: message.NewMessage(key, nil),
		}
		testdb.NoError(t, core.StoreOf(q.store).HoldMessage(t.Context(), core.Claim{Handler: "billing", Key: key}, held, 0))
	}
}

func (q *quiet) skipAll(t *testing.T) {
	t.Helper()
	plan := testdb.Must(operate.Preview(t.Context(), q.store, operate.Skip, operate.Filter{}))(t)
	_, _, err := operate.Do(t.Context(), q.store, plan, "bob", "test orders")
	testdb.NoError(t, err)
}

func (p *tab) press(key string, code int, text string) {
	p.Helper()
	p.call("Input.dispatchKeyEvent", fields{"type": "keyDown", "key": key, "windowsVirtualKeyCode": code, "text": text})
	p.call("Input.dispatchKeyEvent", fields{"type": "keyUp", "key": key, "windowsVirtualKeyCode": code})
}

// doubleClick clicks an element twice with the mouse, and calls between after the first click.
func (p *tab) doubleClick(selector string, between func()) {
	p.Helper()
	var at struct{ X, Y float64 }
	p.run("document.querySelector(`"+selector+"`).getBoundingClientRect().toJSON()", &at)
	click := func(count int) {
		for _, event := range []string{"mousePressed", "mouseReleased"} {
			p.call("Input.dispatchMouseEvent", fields{
				"type": event, "x": at.X + 9, "y": at.Y + 9, "button": "left", "clickCount": count,
			})
		}
	}
	click(1)
	between()
	click(2)
}

func (p *tab) text(selector string) (text string) {
	p.Helper()
	p.run("document.querySelector(`"+selector+"`)?.innerText ?? ''", &text)
	return text
}

func TestEnterAndADoubleClickChangeOnlyTheTickedRow(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		list    string
		fill    func(*quiet, *testing.T)
		done    string
		changed string // selects the names of the rows that have changed
		want    string
	}{
		{"held", (*quiet).holdOrders, "retried", "entity FROM held_messages WHERE due_at IS NOT NULL", "order-3"},
		{
			"held?skipped=true", func(q *quiet, t *testing.T) { q.holdOrders(t); q.skipAll(t) },
			"restored", "entity FROM held_messages", "order-3",
		},
		{
			"outputs", func(q *quiet, t *testing.T) {
				q.refuse(t, "odrers", 5)
				testdb.Exec(t, q.store.DB(), "UPDATE output_messages SET attempts = 1")
			},
			"retried", "entity FROM output_messages WHERE due_at < datetime('now', '+1 minute')", "order-3",
		},
		{
			"scheduled", func(q *quiet, t *testing.T) {
				q.schedule(t)
				testdb.Exec(t, q.store.DB(), "CREATE TABLE earlier AS SELECT uuid FROM scheduled_messages")
			},
			"cancelled", "uuid FROM earlier EXCEPT SELECT uuid FROM scheduled_messages", longUUID,
		},
	} {
		t.Run(c.list, func(t *testing.T) {
			q := newQuiet(t)
			c.fill(q, t)
			// The page need not wait for the outcome of a paused handler's retry.
			testdb.NoError(t, operate.ChangeHandler(t.Context(), q.store, operate.Pause, "billing", "bob", ""))
			// The first confirmation acts, but its answer is still on its way at the second click.
			var confirmations atomic.Int32
			hasActed := make(chan struct{}, 1)
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.Method != http.MethodPost || strings.Contains(r.URL.Path, "preview") || confirmations.Add(1) > 1 {
					q.console.ServeHTTP(w, r)
					return
				}
				q.console.ServeHTTP(httptest.NewRecorder(), r)
				hasActed <- struct{}{}
				<-r.Context().Done()
			}))
			t.Cleanup(server.Close)
			p := openTab(t, server.URL)
			p.size(1280, 800)

			p.open(server.URL + "/" + c.list)
			p.run("document.querySelector('tbody tr:nth-child(4) input').focus()", nil)
			p.press(" ", 32, " ")
			p.load(func() { p.press("Enter", 13, "\r") })
			assert.Contains(t, p.text("tbody"), c.want)
			if p.text(".confirm label") != "" {
				p.typeInto("textarea", "paid by phone")
			}
			p.load(func() {
				p.doubleClick(".confirm button", func() { wait.Receive(t, "the first confirmation", hasActed) })
			})

			assert.EqualValues(t, 2, confirmations.Load())
			assert.Contains(t, p.text("[role=status]"), "Done: 1 "+c.done)
			testdb.Want(t, q.store.DB(), 1, "SELECT COUNT(*) FROM (SELECT "+c.changed+")")
			var changed string
			testdb.NoError(t, q.store.DB().QueryRowContext(t.Context(), "SELECT "+c.changed).Scan(&changed))
			assert.Equal(t, c.want, changed)
			testdb.Want(t, q.store.DB(), 1, "SELECT COUNT(*) FROM actions WHERE person = 'ann'")
			assert.Empty(t, p.problems)
		})
	}
}

func TestCancelKeepsTheFilterAndBackReturnsToThePreview(t *testing.T) {
	t.Parallel()
	q := newQuiet(t)
	q.holdOrders(t)
	p := openTab(t, q.site)
	p.open(q.site + "held?entity=order-3")
	p.submit("document.querySelector('tbody input').click(); document.querySelector('[value=skip]').click()", "Skip 1 message?")
	p.submit("document.querySelector('.confirm a').click()", "1 message matches")
	p.submit("history.back()", "Skip 1 message?")
}

func TestOverviewRefreshesWhileOneOfItsControlsHasTheFocus(t *testing.T) {
	t.Parallel()
	q := newQuiet(t)
	p := openTab(t, q.site)
	pause := func(handler string) {
		testdb.NoError(t, operate.ChangeHandler(t.Context(), q.store, operate.Pause, handler, "bob", ""))
	}
	refreshAndGetFocus := func() (text string) {
		p.run("refresh().then(() => document.activeElement.matches('main') ? 'main' : document.activeElement.textContent)", &text)
		return text
	}
	pause("mail")
	p.open(q.site)
	p.run("document.querySelector('tbody a').focus()", nil)
	q.holdOrders(t)
	assert.Equal(t, "mail", refreshAndGetFocus())
	assert.Contains(t, p.text("h1"), "5 messages are held")

	// Another handler's button takes the place of the one with the focus.
	p.run("document.querySelector('[value=resume]').focus()", nil)
	pause("billing")
	assert.Equal(t, "Resume mail", refreshAndGetFocus())
	testdb.NoError(t, operate.ChangeHandler(t.Context(), q.store, operate.Resume, "mail", "bob", ""))
	assert.Equal(t, "main", refreshAndGetFocus())
}
