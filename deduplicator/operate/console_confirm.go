package operate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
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
		if r.Method != http.MethodPost {
			return serve(c, w, r, f)
		}
		query := previewQuery(r.Form)
		if len(query.Encode()) > maxAddressBytes {
			// Only a message that is gone needs its label. It is then named by its id.
			query.Del("label")
		}
		if len(query.Encode()) > maxAddressBytes {
			return serve(c, w, r, f)
		}
		return seeOther(w, f.Page+"?"+query.Encode())
	}
}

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
	came   string  // a key of [outcomes], or empty
	remark string

	isForHeld bool // The ids in chosen are those of held or skipped messages.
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
				done.came = c.outcomeOfRepeat(ctx, earlier[0], done)
			}
		}
		action := Action(r.Form.Get("do"))
		switch {
		case done.changed == 0:
			return cmp.Or(err, done.omitted.asError(), errNothingLeft)
		case err == nil && len(done.omitted) == 0 && done.changed >= len(done.chosen):
			return seeOther(w, withQuery(done.next, url.Values{
				"did": {string(action)}, "changed": {strconv.Itoa(done.changed)}, "came": {done.came},
			}))
		}
		status := http.StatusOK
		f.Problem = cmp.Or(done.remark, "The others were left out.")
		if err != nil {
			status, f.Problem = http.StatusServiceUnavailable, "Then the database has failed: "+line(err.Error())
		}
		all := max(len(done.chosen), done.changed+done.left)
		f.Title = fmt.Sprintf("Only %s of %s %s", thousands(done.changed), count(all, done.noun), action.past())
		f.Omitted = done.omitted
		reasons, _ := countReasons(ctx, c.db) // Without this count, the page only lacks a badge.
		f.Backlog = total(reasons, countLimit, "")
		return c.render(w, status, "problem", f)
	}
}

var errNothingLeft = fmt.Errorf("%w: no message matches any more", ErrRefused)

// asRepeatOf returns the report of the earlier request that has stored the entry.
func (r report) asRepeatOf(entry logEntry, known labels) report {
	found := r.omitted
	r.result = result{changed: max(entry.Messages, 1)} // An action on a handler counts no messages.
	if r.changed >= len(r.chosen) {
		return r
	}
	if entry.Messages > len(entry.Named) {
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

// outcomeOfRepeat is [Plan.outcome] for a request that repeats the one which has stored the entry.
func (c *console) outcomeOfRepeat(ctx context.Context, entry logEntry, done report) string {
	if !done.isForHeld || entry.Action != Retry && entry.Action != Restore {
		return ""
	}
	held, err := withIDs(ctx, c.db, false, done.chosen[:min(len(done.chosen), pageSize)])
	if err != nil || len(held) == 1 && len(done.chosen) > 1 {
		return ""
	}
	if len(held) == 1 {
		// The retry may have failed before this request has read the message.
		tries, _, _ := readContent(ctx, c.db, Filter{}, &held[0])
		if slices.ContainsFunc(tries, func(try Try) bool { return !try.At.Before(entry.At) }) {
			return "failed"
		}
	}
	return Plan{Action: entry.Action, Messages: held}.outcome(ctx, c.store)
}

// withQuery returns a relative address with further fields, and without its place in a list.
func withQuery(address string, fields url.Values) string {
	name, encoded, _ := strings.Cut(address, "?")
	query, _ := url.ParseQuery(encoded) // The console has encoded it.
	query.Del("after")
	maps.Copy(query, fields)
	return name + "?" + query.Encode()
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

// addressOf returns the relative address of a page, without the fields of its banner.
func addressOf(page string, form url.Values) string {
	query := escapedQuery(form)
	for _, name := range []string{"did", "changed", "came"} {
		query.Del(name)
	}
	return cmp.Or(page, "./") + "?" + query.Encode()
}

// did sets the banner for the action that has led to this page.
func (f *frame) did(form url.Values) {
	action, handler := Action(form.Get("did")), form.Get("handler")
	changed, _ := strconv.Atoi(form.Get("changed"))
	switch {
	case action.past() == "":
	case action.changesHandler():
		// The overview reloads its own address, so the banner must end when somebody undoes the action.
		if action == ResetBreaker || isPaused(f.Outlook.paused, handler) == (action == Pause) {
			f.Done = fmt.Sprintf("Done: %s %s. %s", action.past(), short(handler, 200), Plan{Action: action}.consequence())
		}
	case changed > 0:
		came := form.Get("came")
		f.Done = strings.TrimSpace(fmt.Sprintf("Done: %s %s. %s", thousands(changed), action.past(), outcomes[came]))
		f.IsDoneInVain = came == "failed" || came == "paused" || came == "unattended"
	}
}
