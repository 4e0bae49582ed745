package operate

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
)

// seeOther redirects to a relative address, which http.Redirect would resolve against a path that may be stripped.
func seeOther(w http.ResponseWriter, target string) error {
	w.Header().Set("Location", target)
	w.WriteHeader(http.StatusSeeOther)
	return nil
}

// search leads to the page of an entity or a message, or shows the state of a key in each handler.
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
	_, outputs, err := refusals(ctx, c.store, " AND entity = ?", key(text))
	if err != nil {
		return err
	}
	view := struct {
		*frame
		Text, Lead string
		IsEntity   bool
		Matches    []Match
	}{frame: f, Text: text, IsEntity: len(steps)+outputs > 0, Matches: matches}
	f.Title = short(text, 200)
	switch {
	case slices.ContainsFunc(matches, func(m Match) bool { return m.State == stateProcessed }):
		view.Lead = processedKey
	case view.IsEntity && len(matches) == 0:
		return seeOther(w, "entity?id="+url.QueryEscape(text))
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
