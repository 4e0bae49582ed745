package operate

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
)

// search redirects to the page of an entity or a message, or shows the state of a key in each handler and the outgoing
// messages with that UUID.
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
		Others     metadataSearch
	}{frame: f, Text: text, Matches: matches}
	view.Outgoing = c.findOutgoing(ctx, f, outgoingFilter{UUID: text}, outgoingFilter{Entity: text})
	lists := len(view.Outgoing)
	view.Outgoing = slices.DeleteFunc(view.Outgoing, func(l outgoingList) bool { return l.Filter.Entity != "" })
	view.IsEntity = len(steps) > 0 || lists > len(view.Outgoing)
	f.Title = short(escaped(text), 200)
	view.Others = c.searchMetadata(ctx, f, metadataSearch{Value: text}, withSteps(matches, steps))
	if len(view.Others.Hits) > 0 {
		// List the entity's own messages too, so that they are as visible as the matches in metadata.
		view.Matches = withSteps(matches, slices.DeleteFunc(steps, func(s Step) bool { return s.ID == 0 }))
	}
	switch {
	case slices.ContainsFunc(matches, func(m Match) bool { return m.State == stateProcessed }):
		view.Lead = processedKey
	case len(view.Outgoing) > 0, len(view.Others.Hits) > 0, f.Missing != "":
	case view.IsEntity && len(matches) == 0:
		return seeOther(w, "entity?id="+url.QueryEscape(escaped(text)))
	case !view.IsEntity && len(matches) == 1:
		return seeOther(w, fmt.Sprint("message?id=", matches[0].ID))
	case len(matches) == 0:
		f.Title, view.Lead = f.Title+" is unknown", unknownKey
	}
	return c.render(w, http.StatusOK, "search", view)
}

// searchMetadata gives the search half of the page's time limit. If it does not finish, the page says so.
func (c *console) searchMetadata(ctx context.Context, f *frame, search metadataSearch, known []Match) metadataSearch {
	ctx, cancel := context.WithTimeout(ctx, pageLimit/2)
	defer cancel()
	search.AllFields = f.MayRead
	if err := search.run(ctx, c.db, known); err != nil {
		f.Missing = "the search of held messages, for which held find has no time limit: " + err.Error()
	}
	return search
}

// cell is what became of an event in one handler.
type cell struct {
	Step
	Class string
}

type eventRow struct {
	Name  string
	Stuck bool
	Cells []cell
}

func (c *console) entity(w http.ResponseWriter, r *http.Request, f *frame) error {
	id := r.Form.Get("id")
	steps, err := Entity(r.Context(), c.store, id)
	if err != nil {
		return err
	}
	outputs, _, err := refusals(r.Context(), c.db, " AND entity = ?", key(id))
	if err != nil {
		return err
	}
	view := struct {
		*frame
		Lead     string
		Names    []string
		Events   []eventRow
		Outputs  []refusal
		Outgoing []outgoingList
		Others   metadataSearch
		Trail    bool // The steps include processed events, which middleware.Trail records.
	}{frame: f, Outputs: outputs}
	if id != "" {
		view.Outgoing = c.findOutgoing(r.Context(), f, outgoingFilter{Entity: id})
		view.Others = c.searchMetadata(r.Context(), f, metadataSearch{Value: id, OutsideLanes: true}, withSteps(nil, steps))
	}
	c.checkForPlain(r.Context(), f)
	f.Title = cmp.Or(escaped(id), "Which entity?")
	names, states := map[string]bool{}, map[string]int{}
	for _, s := range steps {
		names[s.Handler] = true
		states[s.State]++
	}
	view.Names = slices.Sorted(maps.Keys(names))
	rows := map[string]int{} // indexes into view.Events, by the event's name
	for _, s := range steps {
		name := s.Key
		if s.Event > 0 {
			name = fmt.Sprint("event ", s.Event)
		}
		n, known := rows[name]
		if !known {
			n = len(view.Events)
			rows[name] = n
			view.Events = append(view.Events, eventRow{Name: escaped(name), Cells: make([]cell, len(view.Names))})
			for i, handler := range view.Names {
				view.Events[n].Cells[i].Handler = handler
			}
		}
		row := &view.Events[n]
		row.Stuck = row.Stuck || s.State == "held"
		place := slices.Index(view.Names, s.Handler)
		// A dropped event gives up its cell to another event that has taken its sequence number.
		if row.Cells[place].State == "" || row.Cells[place].State == Drop.past() {
			row.Cells[place] = cell{s, map[string]string{"done": "ok", "held": "bad", "behind": "warn", "stale": ""}[s.State]}
		}
	}
	view.Trail = states["done"]+states["stale"] > 0
	switch {
	case states["held"] > 0:
		blocked := tally{N: states["behind"], More: states["held"]+states["behind"] >= pageSize}
		view.Lead = backlog{Held: tally{N: states["held"]}, Behind: blocked}.headline() + "."
	case len(view.Others.Hits) == 0 && f.Missing == "":
		view.Lead = "No held message is known under this name."
	}
	if found := (tally{N: len(view.Others.Hits), More: view.Others.More}); found.N > 0 {
		view.Lead = strings.TrimSpace(view.Lead + " Its name is in the metadata of " + found.Of("message") + " below.")
	}
	return c.render(w, http.StatusOK, "entity", view)
}
