package operate

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/membership"
)

// handlerRow is a handler with all its instances.
type handlerRow struct {
	Name, Topic        string
	AMinute, Instances int
	Backlog            backlog
	Paused             bool
	Rest               string              // the end and cause of a pause by middleware.RestHandler, or empty
	Waiting            int                 // instances whose messages wait, for a lock for example
	OpenBreakers       int                 // instances whose circuit breaker is open
	OpenKeys           membership.OpenKeys // open breakers of middleware.BreakerKey, on the instance that has the most

	minutes [60]int // the message counts of the last hour
}

// Notice says why the handler does not run at full speed, or is empty.
func (h handlerRow) Notice(isPlain bool) string {
	switch {
	case h.Paused && isPlain && h.Instances == 0:
		return line(h.Name) + " is paused. The plain middlewares ignore that."
	case h.Paused:
		return line(h.Name) + " is paused."
	case h.Rest != "":
		return line(h.Name) + " " + h.Rest + "."
	case h.OpenBreakers > 0:
		return "The circuit breaker of " + line(h.Name) + " is open on " + count(h.OpenBreakers, "instance") + "."
	case h.OpenKeys.Count > 0:
		return "The circuit breaker of " + line(h.Name) + " is open for " + describeKeys(h.OpenKeys) + "."
	case h.Waiting > 0:
		return "Messages of " + line(h.Name) + " are waiting on " + count(h.Waiting, "instance") + "."
	}
	return ""
}

// describeKeys says how many keys have an open circuit breaker, and names the keys that the instance has reported.
func describeKeys(open membership.OpenKeys) string {
	var names []string
	for _, k := range open.Oldest {
		names = append(names, short(k.Key, 50))
	}
	if open.Count > len(names) {
		names = append(names, "…")
	}
	return count(open.Count, "key") + ": " + strings.Join(names, ", ")
}

type findingRow struct {
	Finding
	Word, Class string
}

func (c *console) overview(w http.ResponseWriter, r *http.Request, f *frame) error {
	view := struct {
		*frame
		Causes               []Cause
		More                 int // the number of causes that are not listed
		Flow                 string
		Copies               int
		HasHeartbeats        bool // An instance runs a handler under the plugin.
		Oldest               time.Time
		Outputs              []refusal
		Refused, MoreOutputs int // the number of failed outputs, and of their topics that are not listed
		Handlers             []handlerRow
		Findings             []findingRow
		Entries              []entryRow
	}{frame: f}
	f.Page = "overview"
	ctx := r.Context()
	var instances []core.Instance
	var entries []logEntry
	var errs [5]error
	view.Causes, errs[0] = countCauses(ctx, c.db, overviewLimit)
	instances, errs[1] = c.core.Instances(ctx)
	view.Outputs, view.Refused, errs[2] = refusals(ctx, c.db, "")
	entries, errs[3] = logFilter{}.read(ctx, c.db, entriesInOverview)
	view.Entries, errs[4] = entryRows(ctx, c.db, entries, "")
	c.checkForPlain(ctx, f)
	if err := errors.Join(errs[:]...); err != nil {
		f.Missing = err.Error()
	}
	if errs[0] == nil {
		f.Backlog = total(view.Causes, "")
	}
	f.Title = f.Backlog.headline() + andRefused(view.Refused) + f.andUnseen()
	view.Outputs, view.MoreOutputs = firstCauses(view.Outputs)
	view.Handlers = handlerRows(instances, view.Causes, f.Outlook.paused)
	view.Causes = slices.DeleteFunc(view.Causes, func(c Cause) bool { return c.Reason == deduplicator.Behind })
	for _, cause := range view.Causes {
		if view.Oldest.IsZero() || cause.Since.Before(view.Oldest) {
			view.Oldest = cause.Since
		}
	}
	view.Causes, view.More = firstCauses(view.Causes)
	view.Flow, view.HasHeartbeats = flow(instances, f.IsPlain), slices.ContainsFunc(instances, runsHandler)
	for _, i := range instances {
		view.Copies += i.Copies
	}
	for _, found := range Findings(ctx, c.store) {
		view.Findings = append(view.Findings, findingRow{
			found, strings.ToUpper(string(found.Level[:1])) + string(found.Level[1:]), map[Level]string{Error: "bad", Warning: "warn"}[found.Level],
		})
	}
	return c.render(w, http.StatusOK, "overview", view)
}

// runsHandler reports whether an instance is alive and not an outbox, which has no topic.
func runsHandler(i core.Instance) bool { return i.Alive() && i.Topic != "" }

func handlerRows(instances []core.Instance, causes []Cause, paused []pause) (all []handlerRow) {
	rowOf := func(handler string) *handlerRow {
		n := slices.IndexFunc(all, func(h handlerRow) bool { return h.Name == handler })
		if n < 0 {
			n = len(all)
			all = append(all, handlerRow{Name: handler, Backlog: total(causes, handler)})
		}
		return &all[n]
	}
	for _, i := range instances {
		if !runsHandler(i) {
			continue
		}
		h := rowOf(i.Handler)
		if h.Instances == 0 {
			h.Topic, h.AMinute = i.Topic, aMinute(instances, i.Handler)
		}
		h.Instances++
		for n := range min(len(h.minutes), len(i.Minutes)) {
			h.minutes[n] += i.Minutes[n]
		}
		if i.Waiting != "" {
			h.Waiting++
		}
		if i.Breaker.Open {
			h.OpenBreakers++
		}
		if i.OpenKeys.Count > h.OpenKeys.Count {
			h.OpenKeys = i.OpenKeys
		}
	}
	// List a paused handler even if no instance runs it, so that an operator can resume it.
	for _, p := range paused {
		if h := rowOf(p.handler); p.isRest() {
			h.Rest = p.describeRest()
		} else {
			h.Paused = true
		}
	}
	return all
}

// Line returns the SVG path of the throughput's sparkline, 118 by 24 units.
func (h handlerRow) Line() string {
	var b strings.Builder
	most := max(slices.Max(h.minutes[:]), 1)
	for i, n := range h.minutes {
		fmt.Fprintf(&b, "%s%d %.1f", map[bool]string{true: "M", false: " L"}[i == 0], 2*i, 22-20*float64(n)/float64(most))
	}
	return b.String()
}
