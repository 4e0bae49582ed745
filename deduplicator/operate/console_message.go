package operate

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/audit"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
)

// tryRow is a row in the table of a message's attempts.
type tryRow struct {
	Try
	Lasted string
	Same   bool // The attempt's error equals the error that is shown above it.
}

// dot marks an attempt on the timeline of a message's page.
type dot struct{ X, Class, Label, Anchor string }

func (c *console) message(w http.ResponseWriter, r *http.Request, f *frame) error {
	ctx := r.Context()
	m, tries, content, err := c.one(r, f)
	if err != nil {
		return err
	}
	view := struct {
		*frame
		Message      Message
		Fields       []field
		Unrestorable string // why a restore would be refused
		Prospect     string
		Blocker      int64 // The id of the message that must be handled first, or 0.
		Tries        []tryRow
		Dots         []dot
		Effects      []Effect
		IsElsewhere  bool // Its unknown effect may be in a ledger that has another database.
		Offer        correctionOffer
		Deed         *Deed
		Size         int
		Content      *contentView // nil if the user may not read it
	}{frame: f, Message: m, Prospect: m.prospect(f.Outlook), Size: len(content.Payload)}
	f.Title = m.title()
	view.Fields = fields(Filter{IDs: []int64{m.ID}, seen: seenMessages(m), labels: labelsOf([]Message{m}), unwarned: true})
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
		f.Page = "skipped"
		skips, err := skipsOf(ctx, c.db, []Message{m})
		if err != nil {
			return err
		}
		view.Deed = skips[m.Action]
		refused, err := heldstore.Unrestorable(ctx, c.db, []int64{m.ID})
		if err != nil {
			return err
		}
		if refusal := refused[m.ID]; refusal != nil {
			view.Unrestorable = refusal.Error()
		}
	} else {
		view.Dots = dots(tries, m.NextTry, f)
	}
	if m.Action == "" && m.Entity != "" {
		first, err := firstHeldID(ctx, c.db, m)
		if err != nil {
			return err
		}
		if first != m.ID {
			view.Blocker = first
		}
	}
	if m.maySettle() {
		if view.Effects, err = Effects(ctx, c.store, m); err != nil {
			f.Missing = err.Error()
		}
	}
	if m.maySettle() && m.Reason == deduplicator.Unknown && len(view.Effects) == 0 {
		_, view.IsElsewhere, _ = audit.SeparateLedger.Get(ctx, c.db) // After an error, the page only lacks a hint.
	}
	if view.Offer, err = offerCorrection(ctx, c.store, m); err != nil {
		f.Missing = err.Error()
	}
	if f.MayRead {
		view.Content = c.contentView(m.Topic, content)
	}
	return c.render(w, http.StatusOK, "message", view)
}

// dots places attempts on a timeline. Its scale is logarithmic, because the backoff grows with each attempt.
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

func (c *console) payload(w http.ResponseWriter, r *http.Request, f *frame) error {
	m, _, content, err := c.one(r, f)
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("Content-Disposition", fmt.Sprintf(`attachment; filename="message-%d"`, m.ID))
	_, _ = w.Write(content.Payload)
	return nil
}

// one returns the message that a request names. If the user may read payloads, it logs that access.
func (c *console) one(r *http.Request, f *frame) (Message, []Try, Content, error) {
	id, err := parseID(r.Form.Get("id"))
	if err != nil {
		return Message{}, nil, Content{}, err
	}
	m, tries, content, err := show(r.Context(), c.store, Filter{IDs: []int64{id}, capped: true})
	if err == nil && f.MayRead {
		logShown(r.Context(), f.User, m)
	}
	return m, tries, content, err
}

func logShown(ctx context.Context, user User, m Message) {
	slog.InfoContext(ctx, "Payload of a held message is shown", "user", user.Name, "message", m.ID)
}

// comparedView is a [comparedMessage] as it is shown.
type comparedView struct {
	Role    string
	Message Message
	Size    int
	Content *contentView // nil if the user may not read it
}

// compare returns the original and its correction for a preview. As on a message's own page, a payload is shown only to a
// user who may read it, and that access is logged.
func (c *console) compare(ctx context.Context, f *frame, plan Plan) ([]comparedView, error) {
	both, err := plan.compared(ctx, c.store)
	views := make([]comparedView, len(both))
	for i, m := range both {
		views[i] = comparedView{Role: m.Role, Message: m.Message, Size: len(m.Payload)}
		if f.MayRead {
			logShown(ctx, f.User, m.Message)
			views[i].Content = c.contentView(m.Topic, m.Content)
		}
	}
	return views, err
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

// piece is a part of a payload, with the CSS class that highlights its syntax.
type piece struct {
	Class, Text string
	Differs     bool // from the payload with which this one is compared
}

// shown is the most bytes of a payload that a page shows.
const shown = 256 << 10

// deepest is the deepest nesting of JSON that is pretty-printed. Each level adds indentation to every line within it.
const deepest = 50

var quoted = regexp.MustCompile(`(?s)"(?:[^"\\]|\\.)*"`)

// nested returns the nesting depth of a JSON payload.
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
			return []piece{{Text: visible(text[:min(len(text), shown)])}}
		}
	}
	var indented bytes.Buffer
	if len(payload) > shown || nested(payload) > deepest || json.Indent(&indented, payload, "", "  ") != nil {
		return []piece{{Text: visible(string(payload[:min(len(payload), shown)]))}}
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
		all = append(all, piece{Class: class, Text: visible(text[:end])})
		text = text[end:]
	}
	return all
}
