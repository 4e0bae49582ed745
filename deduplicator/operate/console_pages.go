package operate

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/membership"
)

// handlerRow is a handler with all its instances.
type handlerRow struct {
	Name, Topic        string
	Line               string // of an SVG path
	AMinute, Instances int
	Backlog            backlog
	Paused             bool
	Rest               string              // until when and why it rests, or empty
	Waiting            int                 // instances whose messages wait, for a lock for example
	OpenBreakers       int                 // instances
	OpenKeys           membership.OpenKeys // of the instance that has the most
}

// Notice says why the handler does not run at full speed, or is empty.
func (h handlerRow) Notice() string {
	switch {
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

// describeKeys returns the number of open keys, and names those that the instance has reported.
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
		More                 int // causes
		Copies, AMinute      int
		Oldest               time.Time
		Outputs              []refusal
		Refused, MoreOutputs int // outputs, and causes that are not listed
		Handlers             []handlerRow
		IsPlain              bool
		Findings             []findingRow
		Deeds                []Deed
	}{frame: f}
	f.Page = "overview"
	ctx := r.Context()
	var instances []core.Instance
	var errs [5]error
	view.Causes, errs[0] = countCauses(ctx, c.store.Database(), overviewLimit)
	instances, errs[1] = c.store.Instances(ctx)
	view.Outputs, view.Refused, errs[2] = refusals(ctx, c.store, "")
	view.Deeds, errs[3] = Deeds(ctx, c.store, 8)
	view.IsPlain, errs[4] = core.EngineOf(c.store).IsPlain(ctx)
	if err := errors.Join(errs[:]...); err != nil {
		f.Missing = err.Error()
	}
	if errs[0] == nil {
		f.Backlog = total(view.Causes, overviewLimit, "")
	}
	f.Title = f.Backlog.headline() + andRefused(view.Refused)
	view.Outputs, view.MoreOutputs = firstCauses(view.Outputs)
	view.Handlers = handlerRows(instances, view.Causes, f.Outlook.paused)
	view.Causes = slices.DeleteFunc(view.Causes, func(c Cause) bool { return c.Reason == deduplicator.Behind })
	for _, cause := range view.Causes {
		if view.Oldest.IsZero() || cause.Since.Before(view.Oldest) {
			view.Oldest = cause.Since
		}
	}
	view.Causes, view.More = firstCauses(view.Causes)
	view.AMinute = aMinute(instances, "")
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

func handlerRows(instances []core.Instance, causes []Cause, paused []pause) (all []handlerRow) {
	minutes := map[string][]int{}
	for _, i := range instances {
		if i.Topic == "" || !i.Alive() {
			continue
		}
		sum, known := minutes[i.Handler]
		if !known {
			sum = make([]int, 60)
			all = append(all, handlerRow{Name: i.Handler, Topic: i.Topic, AMinute: aMinute(instances, i.Handler)})
		}
		for n := range min(len(sum), len(i.Minutes)) {
			sum[n] += i.Minutes[n]
		}
		minutes[i.Handler] = sum
		all[len(all)-1].Instances++ // they come by handler
		if i.Waiting != "" {
			all[len(all)-1].Waiting++
		}
		if i.Breaker.Open {
			all[len(all)-1].OpenBreakers++
		}
		if i.OpenKeys.Count > all[len(all)-1].OpenKeys.Count {
			all[len(all)-1].OpenKeys = i.OpenKeys
		}
	}
	for _, p := range paused {
		if minutes[p.handler] == nil { // It can be resumed although no instance runs it.
			minutes[p.handler] = make([]int, 60)
			all = append(all, handlerRow{Name: p.handler})
		}
	}
	for n, h := range all {
		all[n].Line = spark(minutes[h.Name])
		all[n].Backlog = total(causes, overviewLimit, h.Name)
		for _, p := range paused {
			switch {
			case p.handler != h.Name:
			case p.isRest():
				all[n].Rest = p.describeRest()
			default:
				all[n].Paused = true
			}
		}
	}
	return all
}

// spark draws the minutes of an hour into 118 by 24 units.
func spark(minutes []int) string {
	var b strings.Builder
	most := max(slices.Max(minutes), 1)
	for i, n := range minutes {
		fmt.Fprintf(&b, "%s%d %.1f", map[bool]string{true: "M", false: " L"}[i == 0], 2*i, 22-20*float64(n)/float64(most))
	}
	return b.String()
}

func (c *console) held(w http.ResponseWriter, r *http.Request, f *frame) error {
	ctx := r.Context()
	filter, err := filterFrom(r.Form)
	if err != nil {
		return err
	}
	if filter.Find != "" {
		return c.search(w, r, f, filter.Find)
	}
	after := numberIn(r.Form, "after")
	messages, err := Held(ctx, c.store, filter, after)
	if err != nil {
		return err
	}
	filter.seen = seenMessages(messages...)
	view := struct {
		*frame
		Filter   Filter
		Fields   []field
		Messages []Message
		Names    []string
		Reasons  any
		Next     int64
		Numbered bool
	}{frame: f, Filter: filter, Fields: fields(filter), Messages: messages, Reasons: reasons}
	view.Numbered = slices.ContainsFunc(messages, func(m Message) bool { return m.Event > 0 })
	view.Names = handlersOf(f.reasons)
	if filter.Handler != "" && !slices.Contains(view.Names, filter.Handler) {
		view.Names = append(view.Names, filter.Handler)
	}
	if len(messages) == pageSize {
		view.Next = messages[pageSize-1].ID
	}
	switch n := len(messages); {
	case filter.Skipped:
		f.Title = "Skipped messages"
	case filter.String() == "all":
		f.Title = f.Backlog.headline()
	default:
		if n == pageSize || after > 0 {
			if n, err = (Plan{Filter: filter}).count(ctx, c.store.Database()); err != nil {
				return err
			}
		}
		f.Title = size(n) + verb(n, " matches", " match")
	}
	return c.render(w, http.StatusOK, "held", view)
}

// tryRow is a try as it is shown.
type tryRow struct {
	Try
	Lasted string
	Same   bool // as the error above it
}

// dot is a try on the line of time.
type dot struct{ X, Class, Label, Anchor string }

// piece is a part of a payload with its colour.
type piece struct{ Class, Text string }

func (c *console) message(w http.ResponseWriter, r *http.Request, f *frame) error {
	ctx := r.Context()
	id, err := parseID(r.Form.Get("id"))
	if err != nil {
		return err
	}
	m, tries, content, err := show(ctx, c.store, Filter{IDs: []int64{id}, capped: true})
	if err != nil {
		return err
	}
	view := struct {
		*frame
		Message  Message
		Seen     seen
		Prospect string
		Blocker  int64 // The id of the message that must be handled first, or 0.
		Tries    []tryRow
		Dots     []dot
		Effects  []Effect
		Deed     *Deed
		Size     int
		Content  *contentView // nil if the user may not read it
	}{frame: f, Message: m, Prospect: m.prospect(f.Outlook), Size: len(content.Payload)}
	f.Title, view.Seen = m.title(), seenMessages(m)
	above := m.Error
	for _, try := range slices.Backward(tries) {
		row := tryRow{Try: try, Lasted: "–", Same: try.Error == above}
		above = try.Error
		if try.Took > 0 {
			row.Lasted = fmt.Sprintf("%d ms", max(try.Took.Milliseconds(), 1))
		}
		view.Tries = append(view.Tries, row)
	}
	if m.Action != "" {
		deeds, err := Deeds(ctx, c.store, 1, m.Action)
		if err != nil {
			return err
		}
		if len(deeds) == 1 {
			view.Deed = &deeds[0]
		}
	} else {
		view.Dots = dots(tries, m.NextTry, f)
	}
	if m.Action == "" && m.Entity != "" {
		first, err := firstHeldID(ctx, c.store, m)
		if err != nil {
			return err
		}
		if first != m.ID {
			view.Blocker = first
		}
	}
	if m.Reason == deduplicator.Unknown || m.Reason == deduplicator.Permanent {
		if view.Effects, err = Effects(ctx, c.store, m); err != nil {
			f.Missing = err.Error()
		}
	}
	if f.MayRead {
		if _, _, err := c.one(r, f); err != nil {
			return err
		}
		view.Content = c.contentView(m.Topic, content)
	}
	return c.render(w, http.StatusOK, "message", view)
}

// dots puts tries on a line of time whose beginning is stretched, as their pauses grow.
func dots(tries []Try, nextTry time.Time, f *frame) (all []dot) {
	if len(tries) < 2 {
		return nil
	}
	began, end := tries[0].At, tries[len(tries)-1].At
	if nextTry.After(end) {
		end = nextTry
	}
	x := func(t time.Time) string {
		place := math.Log1p(t.Sub(began).Seconds()) / math.Log1p(max(end.Sub(began).Seconds(), 1))
		return fmt.Sprintf("%.1f", 20+750*place)
	}
	for i, try := range tries {
		d := dot{X: x(try.At), Class: "fail"}
		if i == 0 {
			d.Label, d.Anchor = clock(try.At, f.Now), "start"
		}
		all = append(all, d)
	}
	if !nextTry.IsZero() {
		all = append(all, dot{x(nextTry), "next", "next", "end"})
	}
	return all
}

// contentView is payload and metadata as they are shown.
type contentView struct {
	Size     int
	Cut      bool
	Payload  []piece
	Metadata map[string]string
}

func (c *console) contentView(topic string, content Content) *contentView {
	size := len(content.Payload)
	return &contentView{Size: size, Cut: size > shown, Payload: c.pieces(topic, content.Payload), Metadata: content.Metadata}
}

// shown is how much of a payload a page has.
const shown = 256 << 10

// deepest is how many brackets may be around a value that has a line of its own: all of them indent it.
const deepest = 50

var quoted = regexp.MustCompile(`(?s)"(?:[^"\\]|\\.)*"`)

// nested returns how many brackets are around the innermost value of JSON.
func nested(payload []byte) (most int) {
	depth := 0
	for _, b := range quoted.ReplaceAll(payload, nil) {
		switch b {
		case '{', '[':
			depth++
		case '}', ']':
			depth--
		}
		most = max(most, depth)
	}
	return most
}

// pieces returns a payload in a form that people can read.
func (c *console) pieces(topic string, payload []byte) []piece {
	if c.format != nil {
		if text, err := c.format(topic, payload); err == nil {
			return []piece{{"", visible(text[:min(len(text), shown)])}}
		}
	}
	var indented bytes.Buffer
	if len(payload) > shown || nested(payload) > deepest || json.Indent(&indented, payload, "", "  ") != nil {
		return []piece{{"", visible(string(payload[:min(len(payload), shown)]))}}
	}
	var all []piece
	text := indented.String()
	for text != "" {
		end, class := 1, ""
		switch {
		case text[0] == '"':
			for end < len(text)-1 && text[end] != '"' {
				if text[end] == '\\' {
					end++
				}
				end++
			}
			end++
			if class = "s"; strings.HasPrefix(text[end:], ":") {
				class = "k"
			}
		case strings.ContainsRune("-0123456789tfn", rune(text[0])):
			class = "n"
			if end = strings.IndexAny(text, ",\n]} "); end < 0 {
				end = len(text)
			}
		default:
			if end = strings.IndexAny(text[1:], "\"-0123456789tfn") + 1; end == 0 {
				end = len(text)
			}
		}
		all = append(all, piece{class, visible(text[:end])})
		text = text[end:]
	}
	return all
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
	outputs, _, err := refusals(r.Context(), c.store, " AND entity = ?", key(id))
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
		Trail    bool // there is one
	}{frame: f, Outputs: outputs}
	if id != "" {
		view.Outgoing = c.findOutgoing(r.Context(), f, outgoingFilter{Entity: id})
	}
	f.Title = cmp.Or(escaped(id), "Which entity?")
	names, states := map[string]bool{}, map[string]int{}
	for _, s := range steps {
		names[s.Handler] = true
		states[s.State]++
	}
	view.Names = slices.Sorted(maps.Keys(names))
	rows := map[string]int{} // by event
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
		if row.Cells[place].State == "" || row.Cells[place].State == Drop.past() { // whose place another event took
			row.Cells[place] = cell{s, map[string]string{"done": "ok", "held": "bad", "behind": "warn", "stale": ""}[s.State]}
		}
	}
	view.Trail = states["done"]+states["stale"] > 0
	switch {
	case states["held"] > 0:
		blocked := tally{N: states["behind"], More: states["held"]+states["behind"] >= pageSize}
		view.Lead = backlog{Held: tally{N: states["held"]}, Behind: blocked}.headline() + "."
	case len(steps) == 0:
		view.Lead = "It has no held or skipped messages."
	default:
		view.Lead = "It has no held messages."
	}
	return c.render(w, http.StatusOK, "entity", view)
}

func (c *console) preview(w http.ResponseWriter, r *http.Request, f *frame) error {
	filter, err := filterFrom(r.PostForm)
	if err != nil {
		return err
	}
	switch scope := r.PostForm.Get("scope"); {
	case scope == "all":
		filter.IDs, filter.seen = nil, nil
	case scope == "picked" && len(filter.IDs) == 0:
		return fmt.Errorf("%w: choose some messages, or all that match", ErrRefused)
	}
	action := Action(r.PostForm.Get("do"))
	view := struct {
		*frame
		Plan                            Plan
		Verb, Consequence, Button, Risk string
		Fields                          []field
		More, Outage, Note              bool
	}{frame: f, Note: action.needsNote()}
	what := ""
	switch {
	case action.changesHandler():
		what, view.Consequence = short(filter.Handler, 50), Plan{Action: action}.consequence()
		view.Fields, view.Note = []field{{"handler", filter.Handler}}, action == Pause
	case r.PostForm.Has("output"):
		output := r.PostForm.Get("output")
		what, view.Consequence = "output "+line(output), neverSent
		view.Fields = []field{{"output", output}, {"stored", r.PostForm.Get("stored")}}
	default:
		if view.Plan, err = Preview(r.Context(), c.store, action, filter); err != nil {
			return err
		}
		what, view.Consequence = size(view.Plan.Count), view.Plan.consequence()
		view.Fields, view.Risk = fields(view.Plan.Filter), view.Plan.risk()
		view.More = view.Plan.Count > len(view.Plan.Messages)
		view.Outage = view.Note && view.Plan.Alike >= outage
	}
	view.Fields = append(view.Fields, field{"do", string(action)})
	view.Verb = action.capitalized()
	view.Button = view.Verb + " " + what
	f.Title = view.Button + "?"
	return c.render(w, http.StatusOK, "preview", view)
}
