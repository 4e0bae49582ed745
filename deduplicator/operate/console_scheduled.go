package operate

import (
	"fmt"
	"net/http"
	"strings"
)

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
