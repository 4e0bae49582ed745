package operate

import (
	"bytes"
	"cmp"
	"context"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"html/template"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/executor"
	"github.com/watermillidempotent/watermill-idempotent/internal/outbox"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Right is what a [User] may do, besides seeing counts, ids, times and errors.
type Right uint8

// The rights. Either goes without the other.
const (
	Read Right = 1 << iota // payloads and metadata
	Act                    // everything that changes something
)

// User is who looks at the console.
type User struct {
	Name string // in the table actions, and in the log when a payload is shown
	May  Right
}

// ConsoleOption configures [Console].
type ConsoleOption func(*console)

// FormatPayload shows payloads that are neither JSON nor text, such as protobuf. After an error
// the payload is shown as it is.
func FormatPayload(format func(topic string, payload []byte) (string, error)) ConsoleOption {
	return func(c *console) { c.format = format }
}

// TrustOrigin accepts what is sent from pages of origin, such as "https://admin.example". It is
// needed where a proxy changes the Host header and the browser is an old one or uses plain HTTP.
func TrustOrigin(origin string) ConsoleOption {
	return func(c *console) { c.origins = append(c.origins, origin) }
}

// Console returns the pages for a service's admin site. Mount it below any path that ends with a
// slash. Who says who asks, and what this person may do; after an error the answer is 403.
// Console panics if store or who is nil, or an origin is none.
//
// The pages need no JavaScript and nothing from other servers. No answer takes longer than ten
// seconds, except for actions and exports.
func Console(store *deduplicator.Store, who func(*http.Request) (User, error), opts ...ConsoleOption) http.Handler {
	if store == nil || who == nil {
		panic("operate: Console needs a store, and a function that says who may see it")
	}
	c := &console{store: store, who: who, service: path.Base(os.Args[0])}
	for _, opt := range opts {
		opt(c)
	}
	protection := http.NewCrossOriginProtection()
	for _, origin := range c.origins {
		if err := protection.AddTrustedOrigin(origin); err != nil {
			panic("operate: TrustOrigin: " + err.Error())
		}
	}
	protection.SetDenyHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c.fail(w, http.StatusForbidden, "This came from another site", "Nothing has changed. If a proxy stands before this page, its address must be given to operate.TrustOrigin.")
	}))
	return c.secure(protection.Handler(c))
}

type console struct {
	store   *deduplicator.Store
	who     func(*http.Request) (User, error)
	format  func(topic string, payload []byte) (string, error)
	origins []string
	service string
}

//go:embed console
var files embed.FS

const policy = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"

func (c *console) secure(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy", policy)
		h.Set("Cache-Control", "no-store")
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Referrer-Policy", "same-origin")
		next.ServeHTTP(w, r)
	})
}

// pageLimit is how long a page may take. People look when the database is busy.
const pageLimit = 10 * time.Second

// page answers a request. It returns an error instead of an answer.
type page func(c *console, w http.ResponseWriter, r *http.Request, f *frame) error

// pages are one level deep, so that relative links lead from one to another.
var pages = map[string]struct {
	serve  page
	method string
	needs  Right
	slow   bool
}{
	"":        {serve: (*console).overview},
	"held":    {serve: (*console).held},
	"message": {serve: (*console).message},
	"entity":  {serve: (*console).entity},
	"payload": {serve: (*console).payload, needs: Read},
	"export":  {serve: (*console).export, needs: Read, slow: true},
	"preview": {serve: (*console).preview, needs: Act, method: http.MethodPost},
	"do":      {serve: (*console).do, needs: Act, method: http.MethodPost, slow: true},

	outputKind.ListPage:    {serve: outputKind.serveList},
	outputKind.ExportPage:  {serve: outputKind.serveExport, needs: Read, slow: true},
	outputKind.PreviewPage: {serve: outputKind.servePreview, needs: Act, method: http.MethodPost},
	outputKind.ChangePage:  {serve: outputKind.serveChange, needs: Act, method: http.MethodPost, slow: true},

	scheduledKind.ListPage:    {serve: scheduledKind.serveList},
	scheduledKind.ExportPage:  {serve: scheduledKind.serveExport, needs: Read, slow: true},
	scheduledKind.PreviewPage: {serve: scheduledKind.servePreview, needs: Act, method: http.MethodPost},
	scheduledKind.ChangePage:  {serve: scheduledKind.serveChange, needs: Act, method: http.MethodPost, slow: true},
}

func (c *console) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	name := r.URL.Path[strings.LastIndexByte(r.URL.Path, '/')+1:]
	user, err := c.who(r)
	if err != nil {
		c.fail(w, http.StatusForbidden, "You may not see this", "Ask somebody who runs this service.")
		return
	}
	if strings.Contains(name, ".") && path.Ext(name) != ".html" {
		http.ServeFileFS(w, r, files, "console/"+name)
		return
	}
	p, ok := pages[name]
	method := r.Method
	if method == http.MethodHead {
		method = http.MethodGet
	}
	switch {
	case !ok:
		c.fail(w, http.StatusNotFound, "There is no such page", "")
		return
	case p.needs&^user.May != 0:
		c.fail(w, http.StatusForbidden, "You may not do this", "You can look at ids, times and errors.")
		return
	case method != p.method && (p.method != "" || method != http.MethodGet):
		c.fail(w, http.StatusMethodNotAllowed, "Method not allowed", "")
		return
	}
	ctx := r.Context()
	if !p.slow {
		limited, cancel := context.WithTimeout(ctx, pageLimit)
		defer cancel()
		ctx = limited
	}
	r = r.WithContext(ctx)
	f := &frame{Service: c.service, Page: name, User: user, MayRead: user.May&Read != 0, MayAct: user.May&Act != 0}
	err = parseForm(w, r)
	if err == nil {
		f.Now, err = c.store.Database().Now(ctx)
	}
	if err == nil {
		f.reasons, err = countReasons(ctx, c.store.Database())
		f.Backlog = total(f.reasons, countLimit, "")
	}
	if err == nil {
		f.Outlook, err = readOutlook(ctx, c.store, f.Now)
	}
	if err == nil {
		f.did(r.Form)
		err = p.serve(c, w, r, f)
	}
	switch {
	case err == nil:
	case errors.Is(err, ErrNotFound):
		c.fail(w, http.StatusNotFound, "This message is not held", "It was processed or erased, or has changed since you looked.")
	case errors.Is(err, errTooLarge):
		c.fail(w, http.StatusRequestEntityTooLarge, "Nothing has changed", plain(err))
	case errors.Is(err, errRequest), sqldb.DataError(err):
		c.fail(w, http.StatusBadRequest, "Nothing has changed", plain(err))
	case errors.Is(err, ErrRefused):
		c.fail(w, http.StatusConflict, "Nothing has changed", plain(err))
	default:
		c.fail(w, http.StatusServiceUnavailable, "The database is unavailable", line(err.Error()))
	}
}

// errRequest is about what no page of the console sends.
var errRequest = errors.New("invalid request")

// frame is what all pages have.
type frame struct {
	Service, Page, Title, Done, Missing, Problem string
	User                                         User
	MayRead, MayAct                              bool
	Now                                          time.Time // by the database's clock
	Backlog                                      backlog
	Outlook                                      outlook
	reasons                                      []Cause // from countReasons
}

type stamp struct{ ISO, Text string }

// Stamp returns a time as it is shown.
func (f *frame) Stamp(t time.Time) stamp {
	return stamp{t.Format(time.RFC3339Nano), clock(t, f.Now)}
}

// outgoingRow is the data of the template outgoing-cells.
type outgoingRow struct {
	Page    *frame
	Message outgoing
}

// Row pairs a message with its page, because a template takes one argument.
func (f *frame) Row(o outgoing) outgoingRow { return outgoingRow{f, o} }

// did reads what the action before has done: numbers and a known word.
func (f *frame) did(form url.Values) {
	action := Action(form.Get("did"))
	if action.past() == "" {
		return
	}
	if action.changesHandler() {
		f.Done = "Done. " + Plan{Action: action}.consequence()
		return
	}
	changed, _ := strconv.Atoi(form.Get("changed"))
	left, _ := strconv.Atoi(form.Get("left"))
	f.Done = strings.TrimSpace(fmt.Sprintf("Done: %s %s. %s", thousands(changed), action.past(), outcomes[form.Get("came")]))
	if left > 0 {
		f.Done += fmt.Sprintf(" %s in flight and unchanged.", thousands(left)+verb(left, " was", " were"))
	}
}

var templates = template.Must(template.New("").Funcs(template.FuncMap{
	"thousands": thousands, "line": line, "visible": visible, "escaped": escaped, "ofKey": executor.BreakerKeySelector,
	"next": next, "who": Message.who, "event": Message.event, "past": Action.past, "count": count,
	"since":    func(now, t time.Time) string { return brief(now.Sub(t)) },
	"reasonOf": reasonOf, "flow": flow, "term": term, "changesHandler": Action.changesHandler,
	"capped":      func(n int) tally { return upTo(countLimit, n) },
	"cappedCause": func(n int) tally { return upTo(overviewLimit, n) },
}).ParseFS(files, "console/*.html"))

func (c *console) render(w http.ResponseWriter, status int, name string, view any) error {
	var b bytes.Buffer // so that an error leaves no half page
	if err := templates.ExecuteTemplate(&b, name, view); err != nil {
		return err
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.WriteHeader(status)
	_, _ = b.WriteTo(w)
	return nil
}

func (c *console) fail(w http.ResponseWriter, status int, title, problem string) {
	if err := c.render(w, status, "problem", &frame{Service: c.service, Title: title, Problem: problem}); err != nil {
		http.Error(w, title, status)
	}
}

// filterFrom reads the fields of a filter: see [fields].
func filterFrom(form url.Values) (f Filter, err error) {
	for _, ids := range form["id"] {
		for _, text := range strings.Split(ids, " ") {
			id, err := parseID(text)
			if err != nil {
				return f, err
			}
			f.IDs = append(f.IDs, id)
		}
	}
	f.Handler, f.Entity, f.Reason = form.Get("handler"), form.Get("entity"), deduplicator.Reason(form.Get("reason"))
	f.Cause, f.Error, f.Find, f.Skipped = form.Get("cause"), form.Get("error"), form.Get("find"), form.Get("skipped") == "true"
	f.safeOnly, f.capped = form.Get("safe") == "true", true
	f.seen, err = parseSeen(form.Get("seen"))
	return f, err
}

type field struct{ Name, Value string }

// fields are a filter's for a form.
func fields(f Filter) (all []field) {
	ids := strings.Trim(fmt.Sprint(f.IDs), "[]") // in one field, as there may be thousands
	for _, one := range []field{{"id", ids}, {"handler", f.Handler}, {"entity", f.Entity}, {"reason", string(f.Reason)}, {"cause", f.Cause}, {"error", f.Error}, {"find", f.Find}} {
		if one.Value != "" {
			all = append(all, one)
		}
	}
	if len(f.seen) > 0 {
		all = append(all, field{"seen", f.seen.String()})
	}
	if f.safeOnly {
		all = append(all, field{"safe", "true"})
	}
	if f.Skipped {
		all = append(all, field{"skipped", "true"})
	}
	return all
}

func (c *console) payload(w http.ResponseWriter, r *http.Request, f *frame) error {
	m, content, err := c.one(r, f)
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("Content-Disposition", fmt.Sprintf(`attachment; filename="message-%d"`, m.ID))
	_, _ = w.Write(content.Payload)
	return nil
}

// one returns the message that a request names, and logs that its content is seen.
func (c *console) one(r *http.Request, f *frame) (Message, Content, error) {
	id, err := parseID(r.Form.Get("id"))
	if err != nil {
		return Message{}, Content{}, err
	}
	m, _, content, err := show(r.Context(), c.store, Filter{IDs: []int64{id}, capped: true})
	if err == nil {
		slog.InfoContext(r.Context(), "Payload of a held message is shown", "user", f.User.Name, "message", m.ID)
	}
	return m, content, err
}

func (c *console) export(w http.ResponseWriter, r *http.Request, f *frame) error {
	filter, err := filterFrom(r.Form)
	if err != nil {
		return err
	}
	filter.capped = false
	slog.InfoContext(r.Context(), "Payloads of held messages are exported", "user", f.User.Name, "messages", filter.String())
	return sendLines(w, "held", func(w io.Writer) error { return export(r.Context(), c.store, filter, 0, w) })
}

// sendLines answers with a download of JSON lines.
func sendLines(w http.ResponseWriter, name string, write func(io.Writer) error) error {
	w.Header().Set("Content-Type", "application/jsonl")
	w.Header().Set("Content-Disposition", `attachment; filename="`+name+`.jsonl"`)
	if err := write(w); err != nil {
		panic(http.ErrAbortHandler) // so that nobody takes a part for the whole
	}
	return nil
}

func (c *console) do(w http.ResponseWriter, r *http.Request, f *frame) error {
	filter, err := filterFrom(r.PostForm)
	if err != nil {
		return err
	}
	action, note := Action(r.PostForm.Get("do")), r.PostForm.Get("note")
	changed, left, back, came := 1, 0, "held?", ""
	switch {
	case action.changesHandler():
		return c.changeHandler(w, r, f, action)
	case r.PostForm.Has("output"):
		output, err := outputFrom(r.PostForm)
		if err != nil {
			return err
		}
		if err := changeOutput(r.Context(), c.store, action, output, f.User.Name, note); err != nil {
			return err
		}
		back = "./?"
	case action == Settle && len(filter.IDs) == 1:
		err = SettleEffect(r.Context(), c.store, filter.IDs[0], r.PostForm.Get("key"), r.PostForm.Get("happened") == "true", json.RawMessage(r.PostForm.Get("result")), f.User.Name, note)
	case len(filter.IDs) == 0 && action != Retry: // the preview has shown none
		return fmt.Errorf("%w: choose some messages", ErrRefused)
	default:
		var plan Plan
		if plan, err = Preview(r.Context(), c.store, action, filter); err != nil {
			return err
		}
		if len(plan.Messages) == 1 && plan.Messages[0].Entity != "" { // where one sees what becomes of it
			back = "entity?id=" + url.QueryEscape(escaped(plan.Messages[0].Entity)) + "&"
		}
		changed, left, err = Do(r.Context(), c.store, plan, f.User.Name, note)
		if errors.Is(err, ErrRefused) && changed > 0 {
			c.fail(w, http.StatusConflict, "Only "+count(changed, "message")+" "+action.past(), plain(err))
			return nil
		}
		if err == nil && changed > 0 {
			came = plan.outcome(r.Context(), c.store)
		}
	}
	if err != nil {
		return err
	}
	return seeOther(w, fmt.Sprintf("%sdid=%s&changed=%d&left=%d&came=%s", back, action, changed, left, came))
}

const (
	maxFormBytes = 1 << 20
	maxNoteBytes = 65_000 // MySQL's column holds 65,535.
)

var errTooLarge = errors.New("the request is too large")

// storable reports whether every database accepts s as text.
func storable(s string) bool { return utf8.ValidString(s) && !strings.ContainsRune(s, 0) }

// parseForm reads and validates a request's fields, so that bad input is not reported as a fault of the database. It
// returns errRequest or errTooLarge.
func parseForm(w http.ResponseWriter, r *http.Request) error {
	r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
	err := r.ParseForm()
	var tooLarge *http.MaxBytesError
	switch {
	case errors.As(err, &tooLarge):
		return fmt.Errorf("%w: a form may have %s", errTooLarge, count(maxFormBytes, "byte"))
	case err != nil:
		return fmt.Errorf("%w: %w", errRequest, err)
	case len(r.Form.Get("note")) > maxNoteBytes:
		return fmt.Errorf("%w: a note may have %s", errTooLarge, count(maxNoteBytes, "byte"))
	}
	if r.Form.Has("find") { // White space around what was pasted is no part of it.
		r.Form.Set("find", strings.TrimSpace(r.Form.Get("find")))
	}
	for _, name := range []string{"id", "handler", "topic", "entity", "uuid", "error", "find"} { // Pages send them escaped.
		unescapeAll(r.Form[name])
		unescapeAll(r.PostForm[name])
	}
	for _, name := range []string{"note", "reason", "key", "topic"} { // Other texts are hashed or sanitized.
		if !storable(r.Form.Get(name)) {
			return fmt.Errorf("%w: %s must be UTF-8 text without NUL characters", errRequest, name)
		}
	}
	for _, name := range []string{"after", "due", "number"} {
		if _, err := parseID(cmp.Or(r.Form.Get(name), "0")); err != nil {
			return err
		}
	}
	if r.Method != http.MethodPost {
		return nil
	}
	if r.PostForm.Has("output") {
		if _, err := outputFrom(r.PostForm); err != nil {
			return err
		}
	}
	action, happened := Action(r.PostForm.Get("do")), r.PostForm.Get("happened")
	switch {
	case action.past() == "":
		return fmt.Errorf("%w: there is no action %.50q", errRequest, action)
	case action == Settle && happened != "true" && happened != "false": // Taking it for false would repeat the effect.
		return fmt.Errorf("%w: happened must be true or false, got %.50q", errRequest, happened)
	case action.changesHandler() && r.PostForm.Get("handler") == "":
		return fmt.Errorf("%w: %s needs a handler", errRequest, action)
	}
	return nil
}

func unescapeAll(values []string) {
	for i, value := range values {
		values[i] = unescaped(value)
	}
}

// numberIn returns a field that [parseForm] has checked, or 0 if it is empty.
func numberIn(form url.Values, name string) int64 {
	number, _ := strconv.ParseInt(form.Get(name), 10, 64)
	return number
}

// outputFrom reads the fields output and stored. It returns errRequest.
func outputFrom(form url.Values) (outbox.Refused, error) {
	number, err := outputNumber(form.Get("output"))
	if err != nil {
		return outbox.Refused{}, fmt.Errorf("%w: %w", errRequest, err)
	}
	storedAt, err := strconv.ParseInt(cmp.Or(form.Get("stored"), "0"), 10, 64)
	if err != nil {
		return outbox.Refused{}, fmt.Errorf("%w: %.50q is not a time; reload the page", errRequest, form.Get("stored"))
	}
	return outbox.Refused{Number: number, StoredAt: storedAt}, nil
}

func parseID(text string) (int64, error) {
	id, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return 0, fmt.Errorf("%w: %.50q is not a message id", errRequest, text)
	}
	return id, nil
}

// seeOther redirects to a relative address, which http.Redirect would resolve against a path that may be stripped.
func seeOther(w http.ResponseWriter, target string) error {
	w.Header().Set("Location", target)
	w.WriteHeader(http.StatusSeeOther)
	return nil
}

// search leads to the page of an entity or a message, or shows the state of a key in each handler and the
// outgoing messages with that UUID.
func (c *console) search(w http.ResponseWriter, r *http.Request, f *frame, text string) error {
	ctx := r.Context()
	matches, err := Find(ctx, c.store, text)
	if err != nil {
		return err
	}
	steps, err := Entity(ctx, c.store, text)
	if err != nil {
		return err
	}
	view := struct {
		*frame
		Text, Lead string
		IsEntity   bool
		Matches    []Match
		Outgoing   []outgoingList
	}{frame: f, Text: text, Matches: matches}
	view.Outgoing = c.findOutgoing(ctx, f, outgoingFilter{UUID: text}, outgoingFilter{Entity: text})
	lists := len(view.Outgoing)
	view.Outgoing = slices.DeleteFunc(view.Outgoing, func(l outgoingList) bool { return l.Filter.Entity != "" })
	view.IsEntity = len(steps) > 0 || lists > len(view.Outgoing)
	f.Title = short(escaped(text), 200)
	switch {
	case slices.ContainsFunc(matches, func(m Match) bool { return m.State == stateProcessed }):
		view.Lead = processedKey
	case len(view.Outgoing) > 0:
	case view.IsEntity && len(matches) == 0:
		return seeOther(w, "entity?id="+url.QueryEscape(escaped(text)))
	case !view.IsEntity && len(matches) == 1:
		return seeOther(w, fmt.Sprint("message?id=", matches[0].ID))
	case len(matches) == 0:
		f.Title, view.Lead = f.Title+" is unknown", unknownKey
	}
	return c.render(w, http.StatusOK, "search", view)
}

func (c *console) changeHandler(w http.ResponseWriter, r *http.Request, f *frame, action Action) error {
	handler := r.PostForm.Get("handler")
	if err := checkHandlerName(r.Context(), c.store, handler); err != nil {
		return err
	}
	if err := ChangeHandler(r.Context(), c.store, action, handler, f.User.Name, r.PostForm.Get("note")); err != nil {
		return err
	}
	return seeOther(w, "./?did="+string(action))
}
