package operate

import (
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"strconv"
	"strings"
)

// outputFilterFrom is the inverse of [outputFilter.Fields].
func outputFilterFrom(form url.Values) outputFilter {
	return outputFilter{
		Handler: form.Get("handler"), Topic: form.Get("topic"), Entity: form.Get("entity"), Failed: form.Get("failed") == "true",
	}
}

// Fields are the filter's for a form.
func (f outputFilter) Fields() []field {
	return []field{{"handler", f.Handler}, {"topic", f.Topic}, {"entity", f.Entity}, {"failed", strconv.FormatBool(f.Failed)}}
}

// Link is the relative address of a page with this filter.
func (f outputFilter) Link(page string) string {
	query := url.Values{}
	for _, one := range f.Fields() {
		query.Set(one.Name, one.Value)
	}
	return page + "?" + query.Encode()
}

func (c *console) outputs(w http.ResponseWriter, r *http.Request, f *frame) error {
	ctx, db, filter := r.Context(), c.store.Database(), outputFilterFrom(r.Form)
	after, _ := strconv.ParseInt(r.Form.Get("after"), 10, 64) // parseForm has checked it.
	listed, err := filter.page(ctx, db, after, pageSize)
	if err != nil {
		return err
	}
	all, err := filter.count(ctx, db, many)
	if err != nil {
		return err
	}
	view := struct {
		*frame
		Filter  outputFilter
		Outputs []storedOutput
		Next    int64
	}{frame: f, Filter: filter, Outputs: listed}
	if len(listed) == pageSize {
		view.Next = listed[pageSize-1].Number
	}
	f.Title = all.Of("output") + verb(all.N, " is", " are") + " not published yet"
	if filter.isNarrow() || filter.Failed {
		f.Title = all.Of("output") + verb(all.N, " matches", " match")
	}
	return c.render(w, http.StatusOK, "output-list", view)
}

func (c *console) exportOutputs(w http.ResponseWriter, r *http.Request, f *frame) error {
	filter := outputFilterFrom(r.Form)
	slog.InfoContext(r.Context(), "Payloads of outputs are exported", "user", f.User.Name, "outputs", filter.String())
	w.Header().Set("Content-Type", "application/jsonl")
	w.Header().Set("Content-Disposition", `attachment; filename="outputs.jsonl"`)
	if err := filter.export(r.Context(), c.store.Database(), 0, w); err != nil {
		panic(http.ErrAbortHandler) // so that nobody takes a part for the whole
	}
	return nil
}

// planPostedOutputs plans the action of a form, on the outputs that it has picked or, if mayTakeAll, on all that match.
func (c *console) planPostedOutputs(r *http.Request, mayTakeAll bool) (outputPlan, error) {
	picked, err := parseSeen(strings.Join(r.PostForm["pick"], " "))
	switch {
	case err != nil:
		return outputPlan{}, err
	case mayTakeAll && r.PostForm.Get("scope") == "all":
		picked = nil
	case len(picked) == 0:
		return outputPlan{}, fmt.Errorf("%w: choose some outputs, or all that match", ErrRefused)
	}
	return planOutputs(r.Context(), c.store.Database(), Action(r.PostForm.Get("do")), outputFilterFrom(r.PostForm), picked, many)
}

func (c *console) previewOutputs(w http.ResponseWriter, r *http.Request, f *frame) error {
	plan, err := c.planPostedOutputs(r, true)
	if err != nil {
		return err
	}
	if plan.Count() == 0 {
		return fmt.Errorf("%w: no such output is stored any more, or none has failed and could be retried", ErrRefused)
	}
	view := struct {
		*frame
		Plan          outputPlan
		Filter        outputFilter
		Picked        seen
		Button        string
		Note, IsLimit bool
	}{
		frame: f, Plan: plan, Filter: outputFilterFrom(r.PostForm), Picked: seen{},
		Button: plan.Action.capitalized() + " " + count(plan.Count(), "output"),
		Note:   plan.Action.needsNote(), IsLimit: plan.Count() == many,
	}
	for _, identity := range plan.identities {
		view.Picked[identity.Number] = identity.Stamp
	}
	f.Page, f.Title = "outputs", view.Button+"?"
	return c.render(w, http.StatusOK, "output-preview", view)
}

func (c *console) changeOutputs(w http.ResponseWriter, r *http.Request, f *frame) error {
	plan, err := c.planPostedOutputs(r, false)
	if err != nil {
		return err
	}
	changed, err := plan.apply(r.Context(), c.store.Database(), f.User.Name, r.PostForm.Get("note"))
	if err != nil {
		return err
	}
	return seeOther(w, fmt.Sprintf("%s&did=%s&changed=%d", outputFilterFrom(r.PostForm).Link("outputs"), plan.Action, changed))
}

func (c *console) scheduled(w http.ResponseWriter, r *http.Request, f *frame) error {
	filter := scheduleFilter{
		Handler: r.Form.Get("handler"), Entity: r.Form.Get("entity"), UUID: r.Form.Get("uuid"),
		Late: r.Form.Get("late") == "true",
	}
	listed, err := filter.list(r.Context(), c.store, pageSize)
	if err != nil {
		return err
	}
	summary, err := filter.summarize(r.Context(), c.store, many)
	if err != nil {
		return err
	}
	f.Title = summary.String()
	return c.render(w, http.StatusOK, "schedule", struct {
		*frame
		Filter   scheduleFilter
		Messages []scheduledMessage
		HasMore  bool
	}{f, filter, listed, summary.All.N > len(listed)})
}

func (c *console) previewCancel(w http.ResponseWriter, r *http.Request, f *frame) error {
	found, err := toCancel(r.Context(), c.store, r.PostForm.Get("uuid"))
	if err != nil {
		return err
	}
	f.Page, f.Title = "scheduled", "Cancel "+count(len(found), "scheduled message")+"?"
	return c.render(w, http.StatusOK, "cancel-preview", struct {
		*frame
		Messages                  []scheduledMessage
		UUID, Consequence, Button string
	}{f, found[:min(len(found), pageSize)], found[0].UUID, cancelConsequence, strings.TrimSuffix(f.Title, "?")})
}

func (c *console) cancelScheduled(w http.ResponseWriter, r *http.Request, f *frame) error {
	changed, err := cancel(r.Context(), c.store, r.PostForm.Get("uuid"), f.User.Name, r.PostForm.Get("note"))
	if err != nil {
		return err
	}
	return seeOther(w, fmt.Sprintf("scheduled?did=%s&changed=%d", cancelScheduled, changed))
}
