package operate

import (
	"cmp"
	"context"
	"fmt"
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
	pending := c.findOutgoing(ctx, f, outgoingFilter{UUID: text}, outgoingFilter{Entity: text})
	view.Outgoing = slices.DeleteFunc(slices.Clone(pending), func(l outgoingList) bool { return l.Filter.Entity != "" })
	view.IsEntity = len(steps) > 0 || len(pending) > len(view.Outgoing)
	f.Title = short(escaped(text), 200)
	view.Others = c.searchMetadata(ctx, f, metadataSearch{Value: text}, withSteps(matches, steps))
	if len(view.Others.Hits) > 0 {
		// List the entity's own messages too, so that they are as visible as the matches in metadata.
		view.Matches = withSteps(matches, steps)
	}
	isOnlyEntity := view.IsEntity && len(matches) == 0 && len(view.Outgoing) == 0
	switch hasMore := len(view.Others.Hits) > 0 || f.Missing != ""; {
	case isOnlyEntity && hasMore:
		// The entity's own address would search less of the metadata.
		return c.renderEntity(w, r, f, entityView{ID: text, Outgoing: pending, Others: view.Others}, steps)
	case isOnlyEntity:
		return seeOther(w, "entity?id="+url.QueryEscape(escaped(text)))
	case slices.ContainsFunc(matches, func(m Match) bool { return m.State == stateProcessed }):
		view.Lead = processedKey
	case hasMore, len(view.Outgoing) > 0:
	case !view.IsEntity && len(matches) == 1:
		return seeOther(w, fmt.Sprint("message?id=", matches[0].ID))
	case len(matches) == 0:
		if view.Matches, view.Outgoing, err = findByRoute(ctx, c.db, text); err != nil {
			f.Missing = "the search by topic and handler: " + err.Error()
		}
		if len(view.Matches)+len(view.Outgoing) > 0 {
			view.Lead = isRoute
		} else if err == nil {
			f.Title, view.Lead = f.Title+" is unknown", unknownKey
		}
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

// eventRow is an event of an entity, with a cell for each handler.
type eventRow struct {
	Key   string
	Event int64
	Stuck bool
	Cells []cell
}

// entityView is the story of an entity.
type entityView struct {
	*frame
	ID, Lead string
	Names    []string
	Events   []eventRow
	Outputs  []refusal
	Outgoing []outgoingList
	Others   metadataSearch
	Trail    bool // The steps include processed events, which middleware.Trail records.
}

func (c *console) entity(w http.ResponseWriter, r *http.Request, f *frame) error {
	ctx, id := r.Context(), r.Form.Get("id")
	steps, err := Entity(ctx, c.store, id)
	if err != nil {
		return err
	}
	view := entityView{ID: id}
	if id != "" {
		view.Outgoing = c.findOutgoing(ctx, f, outgoingFilter{Entity: id})
		view.Others = c.searchMetadata(ctx, f, metadataSearch{Value: id, OutsideLanes: true}, withSteps(nil, steps))
	}
	c.checkForPlain(ctx, f)
	return c.renderEntity(w, r, f, view, steps)
}

// renderEntity completes a view that has its ID, Outgoing and Others.
func (c *console) renderEntity(w http.ResponseWriter, r *http.Request, f *frame, view entityView, steps []Step) error {
	if slices.ContainsFunc(view.Outgoing, func(l outgoingList) bool { return !l.Filter.Kind.IsScheduled }) {
		var err error
		if view.Outputs, _, err = refusals(r.Context(), c.db, view.ID); err != nil {
			f.Missing = "failed outputs: " + err.Error()
		}
	}
	f.Title, view.frame = cmp.Or(escaped(view.ID), "Which entity?"), f
	states, blocked := map[string]int{}, map[string]int{}
	for _, s := range steps {
		states[s.State]++
		if s.State == "behind" {
			blocked[s.Handler]++
		}
		view.Names = append(view.Names, s.Handler)
	}
	slices.Sort(view.Names)
	view.Names = slices.Compact(view.Names)
	view.Events, view.Trail = eventRows(steps, view.Names), states["done"]+states["stale"] > 0
	switch {
	case states[stateHeld] > 0:
		b := backlog{Held: tally{N: states[stateHeld]}}
		for _, n := range blocked {
			b.Behind = b.Behind.plus(tally{N: n, More: n >= pageSize-1})
		}
		view.Lead = b.headline() + "."
	case len(view.Others.Hits) == 0 && f.Missing == "":
		view.Lead = "No held message is known under this name."
	}
	if found := (tally{N: len(view.Others.Hits), More: view.Others.More}); found.N > 0 {
		view.Lead = strings.TrimSpace(view.Lead + " Its name is in the metadata of " + found.Of("message") + " below.")
	}
	return c.render(w, http.StatusOK, "entity", view)
}

// eventRows puts the steps of one event into one row. A handler's second step with the same key or number, such as a
// replaced or dropped event, gets a row of its own.
func eventRows(steps []Step, handlers []string) (rows []eventRow) {
	for _, s := range steps {
		column := slices.Index(handlers, s.Handler)
		n := slices.IndexFunc(rows, func(row eventRow) bool {
			isSameEvent := row.Key == s.Key || s.Event > 0 && row.Event == s.Event
			return isSameEvent && row.Cells[column].State == ""
		})
		if n < 0 {
			n = len(rows)
			rows = append(rows, eventRow{Key: s.Key, Event: s.Event, Cells: make([]cell, len(handlers))})
			for i, handler := range handlers {
				rows[n].Cells[i].Handler = handler
			}
		}
		rows[n].Stuck = rows[n].Stuck || s.State == stateHeld
		rows[n].Cells[column] = cell{s, map[string]string{"done": "ok", stateHeld: "bad", "behind": "warn"}[s.State]}
	}
	return rows
}
