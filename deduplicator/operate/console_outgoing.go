package operate

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// filterFrom is the inverse of [outgoingFilter.Fields].
func (k *outgoingKind) filterFrom(form url.Values) outgoingFilter {
	f := outgoingFilter{
		Kind: k, Handler: form.Get("handler"), Topic: form.Get("topic"), Entity: form.Get("entity"), UUID: form.Get("uuid"),
		Stuck: form.Get(k.Stuck) == "true", labels: labelsIn(form),
	}
	if number := numberIn(form, "number"); number != 0 {
		f.numbers = []int64{number}
	}
	return f
}

// Fields encodes the filter as form fields.
func (f outgoingFilter) Fields() []field {
	return []field{
		{"handler", f.Handler}, {"topic", f.Topic}, {"entity", f.Entity}, {"uuid", f.UUID},
		{"number", strings.Trim(fmt.Sprint(f.numbers), "[]")}, {f.Kind.Stuck, strconv.FormatBool(f.Stuck)},
	}
}

// Link is the relative address of a page with this filter.
func (f outgoingFilter) Link(page string) string {
	query := url.Values{}
	for _, one := range f.Fields() {
		if one.Value != "" {
			query.Set(one.Name, escaped(one.Value))
		}
	}
	return page + "?" + query.Encode()
}

// Link is the relative address of the page that has only this message, with its payload.
func (o outgoing) Link() string {
	return outgoingFilter{Kind: o.Kind, UUID: o.UUID, numbers: []int64{o.Number}}.Link(o.Kind.ListPage)
}

// Pick returns the form value that selects this message, in the format of [seen].
func (o outgoing) Pick() string { return seen{o.Number: o.StoredAt.UnixMilli()}.String() }

func (k *outgoingKind) serveList(c *console, w http.ResponseWriter, r *http.Request, f *frame) error {
	ctx, filter := r.Context(), k.filterFrom(r.Form)
	all, summary, err := filter.summarize(ctx, c.db, many)
	if err != nil {
		return err
	}
	filter.after.Number, filter.after.due = numberIn(r.Form, "after"), numberIn(r.Form, "due")
	view := struct {
		*frame
		outgoingList
		Pages                pager
		Narrowings           []narrowing
		Labels               []field
		MayRetry, MayTakeAll bool
		Content              *contentView
	}{frame: f, outgoingList: outgoingList{Filter: filter}}
	if view.Messages, err = filter.list(ctx, c.db, pageSize); err != nil {
		return err
	}
	known := labels{}
	for _, o := range view.Messages {
		known[o.Number] = outgoingLabel(o.audited())
	}
	view.Labels, view.MayTakeAll = known.fields(), filter.isNarrow()
	for _, number := range filter.numbers {
		view.Narrowings = append(view.Narrowings, narrowing{"number", fmt.Sprint(number), fmt.Sprint("Only ", k.Noun, " ", number)})
	}
	view.MayRetry = all.N > len(view.Messages) || slices.ContainsFunc(view.Messages, func(o outgoing) bool { return o.IsStuck })
	var next url.Values
	if len(view.Messages) == pageSize {
		last := view.Messages[pageSize-1]
		next = url.Values{"after": {fmt.Sprint(last.Number)}, "due": {fmt.Sprint(last.due)}}
	}
	view.Pages = pagerOf(f.Here, r.Form, next)
	if namesOne := filter.UUID != "" || len(filter.numbers) > 0; namesOne && len(view.Messages) == 1 && f.MayRead {
		o := view.Messages[0]
		content, err := o.readContent(ctx, c.db)
		if err != nil {
			f.Missing = err.Error()
		} else if content != nil {
			slog.InfoContext(ctx, "Payload of an unpublished message is shown", "user", f.User.Name, k.ListPage, o.Number)
			view.Content = c.contentView(o.Topic, *content)
		}
	}
	switch {
	case k.IsScheduled:
		f.Title = summary
	case filter.isNarrow() || filter.Stuck:
		f.Title = summary + verb(all.N, " matches", " match")
	default:
		f.Title = summary + verb(all.N, " is", " are") + " not published yet"
	}
	return c.render(w, http.StatusOK, "outgoing-list", view)
}

func (k *outgoingKind) serveExport(c *console, w http.ResponseWriter, r *http.Request, f *frame) error {
	filter := k.filterFrom(r.Form)
	slog.InfoContext(r.Context(), "Payloads of "+k.Noun+"s are exported", "user", f.User.Name, k.ListPage, filter.String())
	return sendLines(w, k.ListPage, func(w io.Writer) error { return filter.export(r.Context(), c.db, 0, w) })
}

// planFrom plans a form's action on the messages that the operator has picked. A form without picks and without the
// field "scope" selects all messages with its UUID. If mayTakeAll is set, the scope "all" selects all messages that match
// the filter.
func (k *outgoingKind) planFrom(
	ctx context.Context, db *sqldb.Database, form url.Values, mayTakeAll bool,
) (outgoingPlan, error) {
	filter, scope, picks := k.filterFrom(form), form.Get("scope"), form["pick"]
	if form.Has("only") { // The button in a message's row has sent the form.
		scope, picks = "picked", form["only"]
	}
	picked, err := parseSeen(strings.Join(picks, " "))
	switch {
	case err != nil:
		return outgoingPlan{}, err
	case mayTakeAll && scope == "all", scope == "" && picks == nil && filter.UUID != "":
		picked = nil
	case len(picked) == 0:
		return outgoingPlan{}, fmt.Errorf("%w: choose some %ss, or all that match", ErrRefused, k.Noun)
	}
	return filter.plan(ctx, db, Action(form.Get("do")), picked, many)
}

func (k *outgoingKind) servePreview(c *console, w http.ResponseWriter, r *http.Request, f *frame) error {
	f.Page, f.Back = k.ListPage, cmp.Or(f.Back, k.filterFrom(r.Form).Link(k.ListPage))
	plan, err := k.planFrom(r.Context(), c.db, r.Form, true)
	switch {
	case err != nil:
		return err
	case plan.Count() == 0:
		f.Omitted = plan.omitted
		return errAllGone
	}
	view := struct {
		*frame
		outgoingList
		Plan          outgoingPlan
		Picked        seen
		Labels        []field
		Button        string
		Note, IsLimit bool
	}{
		frame: f, outgoingList: plan.First, Plan: plan, Picked: seen{},
		Button: plan.Action.capitalized() + " " + count(plan.Count(), k.Noun),
		Note:   plan.Action.needsNote(), IsLimit: plan.Count() == many,
	}
	for _, identity := range plan.identities {
		view.Picked[identity.Number] = when(identity.Stamp).UnixMilli()
	}
	known := labels{}
	for _, m := range plan.named {
		known[m.ID] = outgoingLabel(m)
	}
	f.Title, f.Omitted, view.Labels = view.Button+"?", plan.omitted, known.fields()
	return c.render(w, http.StatusOK, "outgoing-preview", view)
}

// change carries out a confirmed action.
func (k *outgoingKind) change(c *console, ctx context.Context, form url.Values, by author) (report, error) {
	list := k.filterFrom(form)
	list.UUID, list.numbers = "", nil // Return to the list, because the selected message is usually gone now.
	done := report{noun: k.Noun, next: list.Link(k.ListPage)}
	done.isOutput = !k.IsScheduled
	plan, err := k.planFrom(ctx, c.db, form, false)
	if err != nil {
		return done, err
	}
	for _, identity := range plan.identities {
		done.chosen = append(done.chosen, identity.Number)
	}
	for _, o := range plan.omitted {
		done.chosen = append(done.chosen, o.id)
	}
	done.result, err = plan.apply(ctx, c.db, by)
	done.omitted = append(plan.omitted, done.omitted...)
	return done, err
}

// findOutgoing gives the function [findOutgoing] half of the page's time limit. If the search fails, as it may with very
// many messages, the page says that this part is missing.
func (c *console) findOutgoing(ctx context.Context, f *frame, filters ...outgoingFilter) []outgoingList {
	ctx, cancel := context.WithTimeout(ctx, pageLimit/2)
	defer cancel()
	found, err := findOutgoing(ctx, c.db, filters...)
	if err != nil {
		f.Missing = "outputs and scheduled messages: " + err.Error()
	}
	return found
}
