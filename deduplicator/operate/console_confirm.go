package operate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
)

// Every action of the console takes the same way: a form leads to a preview, whose confirmation leads to the result.

// maxAddressBytes is below the 8 KB that proxies commonly accept.
const maxAddressBytes = 6000

// previewing redirects a posted form to an address of its preview, because the browser's Back button cannot return to the
// answer to a POST.
func previewing(serve page) page {
	return func(c *console, w http.ResponseWriter, r *http.Request, f *frame) error {
		f.ticks = ticksIn(r.Form)
		if r.Method != http.MethodPost {
			return c.servePreview(w, r, f, serve)
		}
		query := previewQuery(r.Form)
		if len(query.Encode()) > maxAddressBytes {
			// Only a message that is gone needs its label. It is then named by its id.
			query.Del("label")
		}
		if len(query.Encode()) > maxAddressBytes {
			return c.servePreview(w, r, f, serve)
		}
		return seeOther(w, f.Page+"?"+query.Encode())
	}
}

// errAllGone says that an action has nothing to change any more. A preview reports it as a state and not as a failure,
// because the Back button leads to the preview of an action that has just succeeded.
var errAllGone = errors.New("the chosen messages are gone")

func (c *console) servePreview(w http.ResponseWriter, r *http.Request, f *frame, serve page) error {
	err := serve(c, w, r, f)
	if !errors.Is(err, errAllGone) && !errors.Is(err, ErrNotFound) && !errors.Is(err, errNotScheduled) {
		return err
	}
	if failure, ok := errors.AsType[*omissionError](err); ok {
		f.Omitted = failure.omitted
	}
	f.Title = "Nothing is left to " + r.Form.Get("do")
	f.Problem = "Either nothing matches, or what you have chosen has changed since you looked. " +
		"If you have confirmed this action already, the audit log has its result."
	return c.render(w, http.StatusOK, "problem", f)
}

// allTicked stands among ticks for the choice "All that match".
const allTicked = "all"

// ticksIn returns the ids that are ticked in a list's form, or allTicked.
func ticksIn(form url.Values) (ticks []string) {
	switch form.Get("scope") {
	case "all":
		ticks = []string{allTicked}
	case "picked":
		for value := range strings.FieldsSeq(strings.Join(slices.Concat(form["id"], form["pick"]), " ")) {
			id, _, _ := strings.Cut(value, ".")
			ticks = append(ticks, id)
		}
	}
	return ticks
}

// Return is the address for an operator who abandons an action. In a list, it has the same rows ticked.
func (f *frame) Return() string {
	name, query, _ := strings.Cut(f.Back, "?")
	isList := name == "held" || name == outputKind.ListPage || name == scheduledKind.ListPage
	if !isList || len(f.ticks) == 0 {
		return f.Back
	}
	return name + "?" + strings.TrimPrefix(query+"&ticked=", "&") + url.QueryEscape(strings.Join(f.ticks, " "))
}

// IsTicked reports whether a list shows a row as ticked: see [frame.Return].
func (f *frame) IsTicked(id int64) bool { return slices.Contains(f.ticks, fmt.Sprint(id)) }

// IsAllTicked is [frame.IsTicked] for the choice "All that match".
func (f *frame) IsAllTicked() bool { return slices.Contains(f.ticks, allTicked) }

// previewQuery returns the fields of a list's form, without those that describe the rows which are not ticked.
func previewQuery(form url.Values) url.Values {
	idOf := func(value string) string { return value[:strings.IndexAny(value+" ", ". ")] }
	isTicked := map[string]bool{}
	for ticked := range strings.FieldsSeq(strings.Join(slices.Concat(form["id"], form["pick"], form["only"]), " ")) {
		isTicked[idOf(ticked)] = true
	}
	ofTicked := func(values []string) []string {
		return slices.DeleteFunc(slices.Clone(values), func(value string) bool { return !isTicked[idOf(value)] })
	}
	query := escapedQuery(form)
	query["label"] = ofTicked(query["label"])
	query.Set("seen", strings.Join(ofTicked(strings.Fields(form.Get("seen"))), " "))
	query.Del("token")
	return query
}

// report is the result of a confirmation.
type report struct {
	result
	noun   string  // of the messages
	chosen []int64 // empty if the form lists no messages
	next   string  // the address that shows a success
	remark string
}

// actionLimit bounds an action whose request has ended.
const actionLimit = time.Hour

// repeatLimit is how long after an action the same form counts as a double click. Later, the operator has returned to an
// old page and wants to act again, so a report of success would be false.
const repeatLimit = 30 * time.Second

// confirming serves the confirmation of an action.
//
// A double click sends a form twice, and the browser abandons the first request. So the action outlives its request, and
// the id of its entry in the audit log is derived from the form. The second request cannot store that entry again, on
// any instance. It changes nothing, and reports what the first has done.
func confirming(act func(*console, context.Context, url.Values, author) (report, error)) page {
	return func(c *console, w http.ResponseWriter, r *http.Request, f *frame) error {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(r.Context()), actionLimit)
		defer cancel()
		began := time.Now()
		by := author{person: f.User.Name, note: r.Form.Get("note")}
		by.entryID = audit.DeriveID(r.Form.Get("token"), by.person+"\n"+r.Form.Encode())
		done, err := act(c, ctx, r.Form, by)
		if failure, ok := errors.AsType[*omissionError](err); ok {
			done.omitted = failure.omitted
		}
		if done.changed == 0 && by.entryID != "" {
			// If this read fails too, the action's own error is the better answer.
			if earlier, _ := (logFilter{ids: []string{by.entryID}}).read(ctx, c.db, 1); len(earlier) == 1 {
				if at := earlier[0].At; f.Now.Sub(at) > repeatLimit {
					return fmt.Errorf("%w: you have sent this form already, at %s, and the audit log has its result; "+
						"to act again, reload the page that has the form", ErrRefused, clock(at, f.Now))
				}
				done, err = done.asRepeatOf(earlier[0], labelsIn(r.Form)), nil
				done.due = c.dueOfRepeat(ctx, earlier[0], done.table())
			}
		}
		if done.changed == 0 {
			return cmp.Or(err, done.omitted.asError(), errNothingLeft)
		}
		came := done.awaitOutcome(ctx, c.core, Action(r.Form.Get("do")))
		if err == nil && len(done.omitted) == 0 && done.changed >= len(done.chosen) {
			return seeOther(w, withQuery(done.next, url.Values{"did": {came.banner(f.Now.Add(time.Since(began)))}}))
		}
		status := http.StatusOK
		f.Problem = strings.TrimSpace(cmp.Or(done.remark, "The others were left out.") + " " + came.remark())
		if err != nil {
			status, f.Problem = http.StatusServiceUnavailable, "Then the database has failed: "+line(err.Error())
		}
		all := max(len(done.chosen), done.changed+done.left)
		f.Title = fmt.Sprintf("Only %s of %s %s", thousands(done.changed), count(all, done.noun), came.action.past())
		if done.released > 0 {
			f.Title = came.counts() + ", of " + count(all, done.noun)
		}
		f.Omitted = done.omitted
		reasons, _ := countReasons(ctx, c.db) // Without this count, the page only lacks a badge.
		f.Backlog = total(reasons, "")
		return c.render(w, status, "problem", f)
	}
}

var errNothingLeft = fmt.Errorf("%w: no message matches any more", ErrRefused)

// asRepeatOf returns the report of the earlier request that has stored the entry.
func (r report) asRepeatOf(entry logEntry, known labels) report {
	found := r.omitted
	// An action on a handler counts no messages.
	r.result = result{changed: max(entry.changed(), 1), released: entry.released.Count, isOutput: r.isOutput}
	if r.changed >= len(r.chosen) {
		return r
	}
	if entry.changed() > len(entry.Named) {
		r.remark = "The confirmation has arrived twice, and the first may still be running. The audit log has its count."
		return r
	}
	var changed []int64
	for _, m := range entry.Named {
		changed = append(changed, m.ID)
	}
	for _, id := range without(r.chosen, changed) {
		o := omission{label: known[id], why: fmt.Sprint(r.noun, " ", id, " was in flight or had changed; look at it again")}
		if i := slices.IndexFunc(found, func(o omission) bool { return o.id == id }); i >= 0 {
			o = found[i]
		}
		r.omitted = append(r.omitted, o)
	}
	return r
}

// dueOfRepeat returns the messages that an entry's action has made due, for a request that repeats it.
func (c *console) dueOfRepeat(ctx context.Context, entry logEntry, table queueTable) (due []dueMessage) {
	named := entry.namedReleased()
	if entry.Action.runs() {
		named = entry.Named
	}
	for _, m := range named {
		due = append(due, dueMessage{id: m.ID, handler: m.Handler})
	}
	if entry.Action == Correct && len(due) == 1 {
		// The entry names the conflict, which now has its original's id. The summary ends with that.
		due[0].id, _ = parseID(entry.Summary[strings.LastIndexByte(entry.Summary, ' ')+1:])
	}
	if len(due) == 0 {
		return nil
	}
	attempts, err := table.attempts(ctx, c.db, due)
	if err != nil {
		return nil
	}
	for i, m := range due {
		due[i].attempts = attempts[m.id]
	}
	if len(due) == 1 && table == heldQueues {
		// The retry may have failed before this request has read the message.
		tries, _, _ := readContent(ctx, c.db, Filter{}, &Message{ID: due[0].id})
		if slices.ContainsFunc(tries, func(try Try) bool { return !try.At.Before(entry.At) }) {
			due[0].attempts--
		}
	}
	return due
}

// origins are the pages to which a preview or a result may link back.
var origins = []string{"./", "held", "message", "entity", outputKind.ListPage, scheduledKind.ListPage}

// originIn returns the address of the page on which an action has begun. Any other address gives the fallback, because a
// link to a preview can come from anywhere.
func originIn(form url.Values, fallback string) string {
	name, encoded, _ := strings.Cut(form.Get("back"), "?")
	query, err := url.ParseQuery(encoded)
	if err != nil || !slices.Contains(origins, name) {
		return fallback
	}
	return strings.TrimSuffix(name+"?"+query.Encode(), "?")
}

// addressOf returns the relative address of a page, without its banner and its ticks.
func addressOf(page string, form url.Values) string {
	query := escapedQuery(form)
	query.Del("did")
	query.Del("ticked")
	return cmp.Or(page, "./") + "?" + query.Encode()
}

// bannerLimit is how long the address of a result shows its banner. The script removes the banner from the address at
// once, so this matters only without JavaScript.
const bannerLimit = 30 * time.Second

// banner encodes the outcome for [frame.did]. Now is the database's time.
func (o outcome) banner(now time.Time) string {
	return fmt.Sprintf("%s %t %d %d %d %d %d %d %d",
		o.action, o.isOutput, o.changed, o.released, o.gone, o.failed, o.unwatched, o.delay, now.Unix())
}

// did sets the banner for the action that has led to this page.
func (f *frame) did(form url.Values) {
	var o outcome
	var ended int64
	_, err := fmt.Sscan(form.Get("did"),
		&o.action, &o.isOutput, &o.changed, &o.released, &o.gone, &o.failed, &o.unwatched, &o.delay, &ended)
	f.DoneClass = o.class()
	switch handler := form.Get("handler"); {
	case err != nil, o.action.past() == "", f.Now.Sub(time.Unix(ended, 0)) > bannerLimit:
	case !o.action.changesHandler():
		f.Done = strings.TrimSpace("Done: " + o.counts() + ". " + o.remark())
	case o.action == ResetBreaker || isPaused(f.Outlook.paused, handler) == (o.action == Pause):
		// The banner ends early if somebody undoes the action.
		f.Done = fmt.Sprintf("Done: %s %s. %s", o.action.past(), short(handler, 200), Plan{Action: o.action}.consequence())
	}
}
