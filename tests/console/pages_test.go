// Package console_test looks at the pages of package operate in a real browser.
package console_test

import (
	"bufio"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// shop starts the example and returns the address of its console.
func shop(t *testing.T) string {
	t.Helper()
	program := filepath.Join(t.TempDir(), "shop")
	build := exec.CommandContext(t.Context(), "go", "build", "-ldflags=-s", "-o", program, "../../examples/console")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	cmd := exec.Command(program, "-listen", "127.0.0.1:0", "-outage", "1h")
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Process.Signal(syscall.SIGINT); _ = cmd.Wait() })
	line, err := bufio.NewReader(out).ReadString('\n')
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(strings.TrimPrefix(line, "open "))
}

// Each page is the same for all: in light and dark, on a phone, with a screen reader. The
// browser enforces the console's own policy, asks nobody else, and has nothing to report.
// Make screenshots puts its pictures into docs.
func TestPages(t *testing.T) {
	t.Parallel()
	site := shop(t)
	p := openTab(t, site)
	click := func(button string) func() {
		return func() { p.run("document.querySelector(`"+button+"`).click()", nil) }
	}
	// The third order is held by the payment, and its last event waits behind it. Each page gets data.
	for page, want := range map[string]string{
		"held?handler=billing": "order-24", "held?handler=mail": "order-5", "held?skipped=true": "order-1",
		"outputs?failed=true": "freight", "scheduled": "timeout-order-3\n", "": "Breaker open for 1 key",
		"held?reason=conflict": "order-2", "held?handler=tracking&reason=behind": "4 messages match",
		"held?handler=tracking&reason=predecessor_missing": "2 messages match", "held?reason=effect_unknown": "order-18",
	} {
		deadline := time.Now().Add(patience)
		for text := ""; !strings.Contains(text, want); p.run("document.body.innerText", &text) {
			if time.Now().After(deadline) {
				t.Fatalf("the shop's page %q lacks %q:\n%s", page, want, text)
			}
			time.Sleep(200 * time.Millisecond)
			p.open(site + page)
		}
	}
	previewCorrection := func() {
		p.open(site + "held?reason=conflict")
		p.load(click("tbody th a"))
		p.load(click("button[value=correct]"))
	}
	quiet := newQuiet(t)
	shots := os.Getenv("SCREENSHOTS")
	for _, page := range []struct {
		name, title string
		open        func()
		document    bool // whose picture is in a document
	}{
		{"overview", "held", func() { p.open(site) }, true},
		{"held", "1 message matches", func() { p.open(site + "held?handler=mail") }, false},
		{"message", "order-3", func() { p.open(site + "held?handler=billing&entity=order-3"); p.load(click("tbody th a")) }, true},
		{"preview", "Skip 1 message?", func() { p.load(click("button[value=skip]")) }, false},
		{"correction", "Correct 1 message?", previewCorrection, true},
		{"entity", "order-3", func() { p.open(site + "entity?id=order-3") }, true},
		{"search", "3-paid", func() { p.open(site + "held?find=3-paid") }, false},
		{"scheduled", "1 scheduled message", func() { p.open(site + "entity?id=order-3"); p.load(click("a[href^=scheduled][href*=uuid]")) }, true},
		{"skipped", "1 skipped message", func() { p.open(site + "held?skipped=true") }, false},
		{"one cause", "2 messages match", func() { p.open(site); p.load(click("a[href*=predecessor_missing]")) }, false},
		{"call of another ledger", "order-18", func() { p.open(site + "held?reason=effect_unknown"); p.load(click("tbody th a")) }, false},
		{"quiet overview", "Nothing is held", func() { p.site = quiet.site; p.open(quiet.site) }, false},
		{"unknown effect", "order-7", func() { quiet.hold(t); p.open(quiet.site + "message?id=1") }, false},
		{"paused and failing", "held", func() { quiet.trouble(t); p.open(quiet.site) }, false},
		{"outputs", "3 outputs", func() { quiet.refuse(t, "odrers", 3); p.open(quiet.site + "outputs") }, false},
		{"preview of outputs", "Skip 1 output?", func() {
			click("tbody input")()
			p.load(click("button[value=skip]"))
		}, false},
		{"odd UUIDs", "5 scheduled messages", func() { quiet.schedule(t); p.open(quiet.site + "scheduled") }, false},
		{"preview of a cancellation", "Cancel 1 scheduled", func() { p.load(click("tbody button")) }, false},
		{"search for a long UUID", "xxx", func() { p.open(quiet.site + "held?find=" + longUUID) }, false},
		{"entity with long UUIDs", "order-7", func() { p.open(quiet.site + "entity?id=order-7") }, false},
		{"held with odd names", "held", func() { quiet.holdOdd(t); p.open(quiet.site + "held") }, false},
		{"message with a long UUID", "xxx", func() { p.load(click("tbody tr:nth-child(2) th a")) }, false},
		{"partial result", "Only 7 of 8 messages skipped", func() {
			quiet.holdOrders(t)
			p.open(quiet.site + "held")
			click("thead input")()
			p.load(click("button[value=skip]"))
			testdb.Exec(t, quiet.store.DB(), "DELETE FROM held_messages WHERE entity = 'order-3'")
			p.typeInto("textarea", "test orders")
			p.load(click(".confirm button"))
		}, false},
		{"audit log", "Audit log", func() { p.open(quiet.site + "audit") }, false},
		{"hidden payload", "order-7", func() { quiet.may = 0; p.open(quiet.site + "message?id=1") }, false},
		{"plain middlewares", "dead letters are not shown", func() { p.site = onPlainMiddlewares(t).site; p.open(p.site) }, false},
		{"problem", "no such page", func() { p.site = site; p.open(site + "nothing") }, false},
	} {
		page.open()
		var title string
		if p.run("document.querySelector('h1').textContent", &title); !strings.Contains(title, page.title) {
			t.Errorf("%s has the title %q, want %q in it", page.name, title, page.title)
		}
		if page.name == "problem" {
			p.problems = nil // the browser reports the status
		}
		if shots != "" && page.document {
			p.screenshot(filepath.Join(shots, page.name+".png"))
		}
		p.audit(page.name)
	}

	// A newcomer retries a message and sees what became of it.
	p.open(site + "held?handler=mail")
	p.load(click("tbody th a"))
	p.load(click("button[value=retry]"))
	var text string
	if p.run("document.querySelector('main').innerText", &text); !regexp.MustCompile(`(?s)Done: 1 retried.*order-5`).MatchString(text) {
		t.Errorf("after a retry the page says %s", text)
	}
	previewCorrection()
	p.typeInto("textarea", "the total had the wrong sign")
	p.submit("document.querySelector('.confirm button').click()", "Done: 1 corrected")
	wait.Until(t, "the corrected refund beside its original", func() bool {
		p.open(site + "held?find=order-2")
		return regexp.MustCompile(`(?s)2-returned.*processed.*2-returned.*replaced`).MatchString(p.text(".trail"))
	})
	for _, problem := range p.problems {
		t.Error(problem)
	}
}

// audit checks the open page for accessibility and layout, and reports the browser's complaints.
func (p *tab) audit(name string) {
	p.Helper()
	p.run(axe(p), nil)
	for _, mode := range []struct {
		scheme string
		width  int
	}{{"light", 1280}, {"dark", 1280}, {"light", 390}} {
		p.size(mode.width, 800)
		p.call("Emulation.setEmulatedMedia", fields{"features": []fields{{"name": "prefers-color-scheme", "value": mode.scheme}, {"name": "prefers-reduced-motion", "value": "reduce"}}})
		var found []string
		p.run(`axe.run(document, {runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"]}).then(r =>
				r.violations.map(v => v.id + ": " + v.nodes.slice(0, 3).map(n => n.html + " " + n.failureSummary).join(" | ")))`, &found)
		var wide int
		if p.run("document.documentElement.scrollWidth - innerWidth", &wide); wide > 0 {
			found = append(found, "it scrolls sideways")
		}
		var hidden bool // A table scrolls within the page, and may take its buttons out of sight.
		if p.run("[...document.querySelectorAll('.scroll')].some(e => e.scrollWidth > e.clientWidth)", &hidden); hidden {
			found = append(found, "a table scrolls sideways")
		}
		for _, problem := range append(found, p.problems...) {
			p.Errorf("%s, %s, %d pixels wide: %s", name, mode.scheme, mode.width, problem)
		}
		p.problems = nil
	}
	p.size(1280, 800)
}

// quiet is a service in which little happens.
type quiet struct {
	store   *deduplicator.Store
	console http.Handler
	site    string
	may     operate.Right
}

func newQuiet(t *testing.T) *quiet {
	t.Helper()
	store, err := deduplicator.Open(t.Context(), testdb.Open(t, testdb.SQLite))
	if err != nil {
		t.Fatal(err)
	}
	q := &quiet{store: store, may: operate.Read | operate.Act}
	q.console = operate.Console(store, func(*http.Request) (operate.User, error) {
		return operate.User{Name: "ann", May: q.may}, nil
	})
	server := httptest.NewServer(q.console)
	t.Cleanup(server.Close)
	q.site = server.URL + "/"
	return q
}

// onPlainMiddlewares returns a service that has the plain middlewares instead of the plugin.
func onPlainMiddlewares(t *testing.T) *quiet {
	t.Helper()
	q := newQuiet(t)
	testdb.Must(middleware.NewDeduplication(q.store, deduplicator.FromUUID()))(t)
	return q
}

// hostile ends a script, turns the line around and clears a terminal.
const hostile = "<script>alert(1)</script> \u202egnp.exe \x1b[2J"

// hold holds a message whose payment may have taken place.
func (q *quiet) hold(t *testing.T) {
	t.Helper()
	held := heldstore.Message{Topic: "orders", Entity: "order-7", Reason: heldstore.Unknown, Error: "charge: nobody knows whether it took place", Message: message.NewMessage("7", []byte(hostile))}
	err := core.StoreOf(q.store).HoldMessage(t.Context(), core.Claim{Handler: "billing", Key: "7"}, held, 0)
	db := core.StoreOf(q.store).Database()
	_, other := db.ExecContext(t.Context(), "INSERT INTO external_effects (idempotency_key, consumer_name, message_key, effect, state, token, lease_until, attempts, first_tried_at)"+
		" VALUES ('5f1c', 'billing', '7', 'charge', 'unknown', '', "+db.Dialect.Now()+", 1, "+db.Dialect.Now()+")")
	if err := errors.Join(err, other); err != nil {
		t.Fatal(err)
	}
}

// holdOdd holds a message with a long UUID, and one whose entity has a line break.
func (q *quiet) holdOdd(t *testing.T) {
	t.Helper()
	for _, held := range []heldstore.Message{
		{Reason: heldstore.Permanent, Message: message.NewMessage(longUUID, nil)},
		{Reason: heldstore.Permanent, Message: message.NewMessage("two\nlines", nil), Entity: "order\n8"},
	} {
		testdb.NoError(t, core.StoreOf(q.store).HoldMessage(t.Context(), core.Claim{Handler: "billing", Key: held.Message.UUID}, held, 0))
	}
}

func TestOperatorSkipsAHeldMessageWhoseEntityHasALineBreak(t *testing.T) {
	t.Parallel()
	q := newQuiet(t)
	q.holdOdd(t)
	p := openTab(t, q.site)
	p.open(q.site + "held")
	p.typeInto("[name=entity]", "order⟨000A⟩8")
	p.submit("document.querySelector('.filter button').click()", "1 message matches")
	p.run("document.querySelector('[name=scope][value=all]').click()", nil)
	p.submit("document.querySelector('button[value=skip]').click()", "Skip 1 message?")
	p.typeInto("textarea", "a test")
	p.submit("document.querySelector('.confirm button').click()", "Done: 1 skipped")
	testdb.Want(t, q.store.DB(), 1, "SELECT COUNT(*) FROM skipped_messages WHERE uuid LIKE 'two%'")
}
