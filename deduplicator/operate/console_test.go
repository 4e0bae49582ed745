package operate_test

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strconv"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

// visitor is a browser without JavaScript.
type visitor struct {
	*rig
	site   string
	header http.Header
}

// mount serves the console for somebody with some rights.
func (r *rig) mount(may operate.Right, opts ...operate.ConsoleOption) *visitor {
	r.Helper()
	mux := http.NewServeMux()
	mux.Handle("/admin/held/", operate.Console(r.store, func(request *http.Request) (operate.User, error) {
		if request.Header.Get("Stranger") != "" {
			return operate.User{}, errors.New("no cookie")
		}
		return operate.User{Name: "ann", May: may}, nil
	}, opts...))
	server := httptest.NewServer(mux)
	r.Cleanup(server.Close)
	return &visitor{r, server.URL + "/admin/held/", http.Header{}}
}

// open opens a page, or sends form to it.
func (v *visitor) open(page string, form url.Values) (answer *http.Response, text string) {
	v.Helper()
	method, body := http.MethodGet, io.Reader(nil)
	if form != nil {
		method, body = http.MethodPost, strings.NewReader(form.Encode())
	}
	request, err := http.NewRequestWithContext(v.Context(), method, v.site+page, body)
	if err != nil {
		v.Fatal(err)
	}
	request.Header = v.header.Clone()
	if form != nil {
		request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	}
	answer, err = http.DefaultClient.Do(request)
	if err != nil {
		v.Fatal(err)
	}
	defer answer.Body.Close()
	read := must(io.ReadAll(answer.Body))(v)
	return answer, string(read)
}

// page opens a page, or sends form to it, and checks status and a part of the answer.
func (v *visitor) page(status int, want, page string, form url.Values) string {
	v.Helper()
	answer, text := v.open(page, form)
	if answer.StatusCode != status || !strings.Contains(text, want) {
		v.Errorf("%s: status %d, want %d with %q\n%s", page, answer.StatusCode, status, want, text)
	}
	if html := strings.HasPrefix(answer.Header.Get("Content-Type"), "text/html"); html && strings.ContainsAny(text, "\u202e\x1b") || html && strings.Contains(text, "<script>") {
		v.Errorf("%s: hostile text reaches the page\n%s", page, text)
	}
	if answer.Header.Get("Content-Security-Policy") == "" || answer.Header.Get("Cache-Control") != "no-store" {
		v.Errorf("%s: header %v", page, answer.Header)
	}
	return text
}

func TestConsole(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.broken.Store("a1", middleware.Permanent(errors.New("bad order "+hostile)))
	r.run(middleware.KeepOrder(byOrder), middleware.Trail())
	v := r.mount(operate.Read | operate.Act)
	v.page(200, "Nothing is held", "", nil)
	r.publish("a"+hostile, 1, "a1", "a2", "a3")
	id := fmt.Sprint(r.id("a1"))
	one := func(more ...string) url.Values {
		form := url.Values{"id": {id}}
		for i := 0; i < len(more); i += 2 {
			form.Set(more[i], more[i+1])
		}
		return form
	}
	v.page(200, "1 message is held, 2 are blocked", "", nil)
	v.page(200, "<h1>1 message matches", "held?handler=stock&reason=permanent", nil)
	v.page(200, "<h1>2 messages match", "held?reason=behind", nil)
	v.page(200, "No message matches", "held?handler=billing", nil)
	v.page(200, "It waits for an operator. It blocks 2 later events.", "message?id="+id, nil)
	v.page(200, "&#34;a1&#34;", "message?id="+id, nil)
	v.page(200, "Source", "held?find=a1", nil)
	v.page(200, "Source", "held?find=a2", nil) // it waits behind that one
	v.page(200, `{"id": "a1"}`, "payload?id="+id, nil)
	v.page(200, `"key":"a1"`, "export", nil)
	v.page(200, "1 message is held, 2 are blocked", "entity?id="+url.QueryEscape("a"+hostile), nil)
	var stored string // a hash, as no text column takes this name
	noError(t, r.db.QueryRowContext(t.Context(), "SELECT entity FROM held_messages").Scan(&stored))
	v.page(200, "1 message is held, 2 are blocked", "entity?id="+url.QueryEscape(stored), nil)
	v.page(404, "not held", "message?id=99", nil)
	v.page(404, "no such page", "nothing", nil)
	v.page(200, "color-scheme", "console.css", nil)

	v.page(409, "choose some messages", "preview", url.Values{"do": {"skip"}, "scope": {"picked"}})
	v.page(200, "Skip 1 message?", "preview", one("do", "skip"))
	v.page(409, "choose some messages", "do", url.Values{"do": {"skip"}, "note": {"never paid"}})
	v.page(409, "needs a note", "do", one("do", "skip"))
	v.page(200, "Done: 1 skipped", "do", one("do", "skip", "note", "never paid"))
	r.await(2, "SELECT COUNT(*) FROM effects")
	v.page(200, "never paid", "message?id="+id, nil)
	v.page(200, "never paid", "", nil)
	r.broken.Delete("a1")
	v.page(200, "Done: 1 restored. It is no longer held.", "do", one("do", "restore", "skipped", "true"))
	r.await(3, "SELECT COUNT(*) FROM effects")
}

// Who may not see payloads finds them nowhere, and who may not act changes nothing.
func TestConsoleChecksRights(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.broken.Store("secret", errBug)
	r.run()
	r.publish("a", 1, "secret")
	reader, actor, looker := r.mount(operate.Read), r.mount(operate.Act), r.mount(0)
	pages := []string{"", "held", "held?find=secret", "message?id=1", "entity?id=a", "payload?id=1", "export", "export?id=1", "preview", "do", "pages.html", "message?id=x"}
	for _, v := range []*visitor{actor, looker} {
		for _, page := range pages {
			for _, form := range []url.Values{nil, {"id": {"1"}, "do": {"erase"}}} { // without a note it does nothing
				if _, got := v.open(page, form); strings.Contains(got, `{"id"`) || strings.Contains(got, "&#34;id") || strings.Contains(got, "eyJpZCI") {
					t.Errorf("%s shows the payload: %s", page, got)
				}
			}
		}
	}
	skip := url.Values{"id": {"1"}, "do": {"skip"}, "note": {"x"}}
	for _, v := range []*visitor{reader, looker} {
		v.page(403, "You may not do this", "preview", skip)
		v.page(403, "You may not do this", "do", skip)
	}
	actor.header.Set("Stranger", "yes")
	actor.page(403, "You may not see this", "", nil)
	actor.page(403, "You may not see this", "do", skip)
	actor.header.Del("Stranger")

	actor.header.Set("Sec-Fetch-Site", "cross-site")
	actor.header.Set("Origin", "https://evil.example")
	actor.page(403, "another site", "do", skip)
	r.want(1, "SELECT COUNT(*) FROM held_messages")
	trusting := r.mount(operate.Act, operate.TrustOrigin("https://admin.example"))
	trusting.header.Set("Sec-Fetch-Site", "cross-site")
	trusting.header.Set("Origin", "https://admin.example")
	trusting.page(200, "Done: 1 skipped", "do", skip)
}

func TestFormatPayload(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.broken.Store("a1", errBug)
	r.run()
	r.publish("a", 1, "a1")
	v := r.mount(operate.Read, operate.FormatPayload(func(topic string, payload []byte) (string, error) {
		return fmt.Sprintf("%d bytes of %s", len(payload), topic), nil
	}))
	v.page(200, "12 bytes of orders", "message?id=1", nil)
}

// A payload of 200 KB made a page of 400 MB: each of its values was on a line of its own, behind as many
// spaces as there were brackets around it.
func TestDeeplyNestedPayload(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.broken.Store("a1", middleware.Permanent(errors.New("bad order")))
	r.run()
	r.publish("a", 1, "a1")
	payload := `["` + strings.Repeat("]", 2000) + `",` + strings.Repeat("[", 2000) + strings.Repeat("1,", 100_000) + "1" + strings.Repeat("]", 2001)
	r.exec("UPDATE held_messages SET payload = '" + payload + "'")
	if page := r.mount(operate.Read).page(200, "[[[[", fmt.Sprint("message?id=", r.id("a1")), nil); len(page) > 1<<20 {
		t.Errorf("the page has %d bytes", len(page))
	}
}

// The errors of a handler had the names of customers in them, so that each message was held for a cause of its own.
// The overview showed all of them, and read them again every ten seconds.
func TestManyCauses(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.exec("INSERT INTO held_messages (consumer_name, message_key, entity, position, reason, error, attempts, held_at, topic, uuid, metadata, payload, cause)" +
		" SELECT 'stock', i, '', 0, 'permanent', 'no such customer', 1, " + core.StoreOf(r.store).Database().Dialect.Now() + ", 'orders', i, '{}', '', i FROM " + testdb.Numbers(300))
	if page := r.mount(0).page(200, "300 messages are held", "", nil); strings.Count(page, "no such customer") > 200 || !strings.Contains(page, "and 200 more causes") {
		t.Errorf("the page has %d bytes", len(page))
	}
	if out := r.held().wantSuccess("300 messages are held"); strings.Count(out, "no such customer") != 100 || !strings.Contains(out, "and 200 more causes") {
		t.Errorf("the command prints %d bytes", len(out))
	}
}

func TestBlockedMessageLinksToItsBlockerInsteadOfOfferingActions(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.broken.Store("a1", middleware.Permanent(errBug))
	r.run(middleware.KeepOrder(byOrder))
	r.publish("a", 1, "a1", "a2")
	r.await(2, "SELECT COUNT(*) FROM held_messages")
	first := strconv.Itoa(r.count("SELECT MIN(id) FROM held_messages"))
	second := strconv.Itoa(r.count("SELECT MAX(id) FROM held_messages"))

	v := r.mount(operate.Act)
	v.page(200, "Retry now", "message?id="+first, nil)
	_, page := v.open("message?id="+second, nil)
	if strings.Contains(page, "Retry now") || !strings.Contains(page, `href="message?id=`+first+`"`) {
		t.Errorf("the page offers a retry, or has no link to message %s:\n%s", first, page)
	}
}

func TestBadInputIsAClientError(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		r.hold("a", 1, deduplicator.Unknown)
		v := r.mount(operate.Read | operate.Act)
		for _, page := range []string{
			"held?handler=%zz", "held?a;b", "held?id=x", "held?after=x", "held?reason=%00", "export?reason=%ff",
			"message?id=99999999999999999999", "payload",
		} {
			v.page(400, "invalid request", page, nil)
		}
		v.page(200, "No message matches", "held?handler=%00&entity=%ff&cause=%00&error=%ff", nil)
		for _, form := range []string{
			"", "do=explode&id=1", "do=skip&id=1&note=%00", "do=skip&id=1&note=%ff", "do=pause", "do=skip&output=x",
			"do=settle&id=1&key=%00&happened=false", "do=settle&id=1&key=k&happened=yes",
		} {
			v.page(400, "invalid request", "do", must(url.ParseQuery(form))(r))
			v.page(400, "invalid request", "preview", must(url.ParseQuery(form))(r))
		}
		for _, size := range []int{70_000, 1 << 20} {
			v.page(413, "may have", "do", url.Values{"do": {"skip"}, "id": {"1"}, "note": {strings.Repeat("x", size)}})
		}
		r.want(0, "SELECT COUNT(*) FROM actions")
	})
}

func TestFilterOfSkippedMessagesListsSkippedMessages(t *testing.T) {
	t.Parallel()
	on(t, func(r *rig) {
		v := r.mount(operate.Act)
		r.hold("a", 1, deduplicator.Permanent)
		r.act(operate.Skip, 1, "a-1")
		// The list offers the handler, although it holds nothing.
		page, _, _ := strings.Cut(v.get("held?skipped=true", wantPage{text: "<option>stock</option>"}), "Filter</button>")
		filter := lastForm(page)
		filter.Set("handler", "stock")
		v.get("held?"+filter.Encode(), wantPage{text: "Restore…"})
	})
}
