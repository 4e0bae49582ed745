package operate_test

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/internal/core"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
	"github.com/watermillidempotent/watermill-idempotent/internal/tables/heldstore"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/seeds"
)

// lowLimit replaces the limit of one action. It is above the 20 messages that a preview lists.
const lowLimit = 30

// Each case stores random messages, reaches them through a random filter, previews a random action in the console or
// with held, lets retries and a colleague change something, and confirms.
// No instance runs, so a message that would run stays due.
//
// Other tests cover settling, correcting, messages in flight, and ids that a failover gives out again. These rare cases
// are not checked:
//   - A retry beyond the limit cannot list its messages. It also takes an older message that has come to match since the
//     preview, and does not report one that no longer matches.
//   - A warning covers every message of its action, even one that comes to need it after the preview.
func TestActionDoesWhatItsPreviewSaid(t *testing.T) {
	operate.LowerLimit(t, lowLimit)
	seed, cases := seeds.FromEnv(t, "PREVIEW_SEED"), uint64(60)
	if need.Long() {
		cases = 1000
	}
	on(t, func(r *rig) {
		// The tools do not wait for the outcome of a paused handler's retry.
		noError(r, operate.ChangeHandler(r.Context(), r.store, operate.Pause, "stock", "ann", ""))
		noError(r, operate.ChangeHandler(r.Context(), r.store, operate.Pause, "mail", "ann", ""))
		console := r.mount(operate.Act)
		for n := range cases {
			r.Run(fmt.Sprint(n), func(t *testing.T) {
				own := &rig{T: t, db: r.db, store: r.store}
				c := repairCase{visitor: &visitor{own, console.site, console.header}, random: rand.New(rand.NewPCG(seed, n))}
				c.fill()
				c.choose()
				if c.inConsole {
					c.check(c.throughConsole())
				} else {
					c.check(c.throughCommand())
				}
			})
		}
	})
}

// The places of a message.
const (
	isParked  = "parked"
	isDue     = "due"
	isSkipped = "skipped"
	isErased  = "erased"
)

// storedRow is a held or skipped message.
type storedRow struct {
	id, number      int64
	handler, entity string
	reason          heldstore.Reason
	place           string
}

func (m storedRow) sharesLane(other storedRow) bool {
	return m.id == other.id || m.entity != "" && m.entity == other.entity
}

// repairCase is one case of [TestActionDoesWhatItsPreviewSaid].
type repairCase struct {
	*visitor
	random *rand.Rand

	action    operate.Action
	inConsole bool
	ofSkipped bool
	reason    heldstore.Reason // selects messages, unless it is empty
	ids       []int64          // select messages; without them, the handler "stock" does
	byError   url.Values       // a further filter, which matches all messages until a retry changes their errors

	atPreview, atConfirmation []storedRow
	disturbed                 storedRow // the message that was changed in between, if any
}

// dialogue is what the operator has read.
type dialogue struct {
	preview   string // empty if the action was refused at once, or had no messages
	announced int    // the preview's count; lowLimit + 1 for "more than"
	result    string
}

func oneOf[T any](random *rand.Rand, values ...T) T { return values[random.IntN(len(values))] }

// fill chooses the action, and stores messages of which most have one reason.
func (c *repairCase) fill() {
	c.action = oneOf(c.random, operate.Retry, operate.Retry, operate.Skip, operate.Skip, operate.Drop, operate.Erase, operate.Restore)
	c.ofSkipped = c.action == operate.Restore || c.action == operate.Erase && c.random.IntN(2) == 0
	for _, table := range []string{"held_messages", "skipped_messages", "entity_sequences"} {
		c.exec("DELETE FROM " + table)
	}
	entities := oneOf(c.random, 1, 1, 2, 5, 19, 20, 21, 25, lowLimit-1, lowLimit, lowLimit+1, lowLimit+15)
	usual := oneOf(c.random, heldstore.Failed, heldstore.Permanent, oneOf(c.random, heldstore.Reasons()...))
	var rows []storedRow
	for i := range entities {
		m := storedRow{handler: "stock", entity: fmt.Sprint("order-", i), reason: usual, place: isParked}
		if i == entities-1 || c.random.IntN(40) == 0 {
			m.reason = c.anyReason()
		}
		switch {
		case m.reason == heldstore.Missing:
			m.number = 3
		case m.reason.BlocksNothing(), m.reason == heldstore.NoEntity:
			m.entity = ""
		case c.random.IntN(3) > 0:
			m.number = 1
		}
		if c.ofSkipped != (c.random.IntN(30) == 0) {
			m.place = isSkipped
		}
		rows = append(rows, m)
		if m.entity != "" && c.random.IntN(8) == 0 { // A later event of the entity is held too.
			m.number, m.reason, m.place = 2*m.number, oneOf(c.random, heldstore.Behind, c.anyReason()), isParked
			rows = append(rows, m)
		}
	}
	c.insert(append(rows, storedRow{handler: "mail", entity: "letter", reason: usual, place: isParked}))
	c.atPreview = c.rows()
}

// anyReason prefers the reasons that need a warning.
func (c *repairCase) anyReason() heldstore.Reason {
	return oneOf(c.random, heldstore.Missing, heldstore.Unknown, oneOf(c.random, heldstore.Reasons()...))
}

func (c *repairCase) insert(rows []storedRow) {
	const columns = "consumer_name, message_key, entity, position, reason, error, attempts, held_at, topic, uuid," +
		" metadata, payload, cause"
	var values []string
	now := core.StoreOf(c.store).Database().Dialect.Now()
	for _, m := range rows {
		if m.reason == heldstore.Missing && m.number == 0 { // Only a numbered event has a predecessor.
			m.reason = heldstore.Behind
		}
		values = append(values, fmt.Sprintf("('%s', '%d', '%s', %d, '%s', 'no such product', 0, %s, '%s', '', '{}', '', 'product')",
			m.handler, c.random.Uint64(), m.entity, m.number, m.reason, now, m.place))
	}
	// The topic tells which rows belong in the other table.
	c.exec("INSERT INTO held_messages (" + columns + ") VALUES " + strings.Join(values, ", "))
	c.exec("INSERT INTO skipped_messages (id, " + columns + ", skipped_at, action) SELECT id, " + columns + ", " + now +
		", 'earlier' FROM held_messages WHERE topic = 'skipped'")
	c.exec("DELETE FROM held_messages WHERE topic = 'skipped'")
}

// rows returns all messages, in the order of their ids.
func (c *repairCase) rows() []storedRow {
	const columns = "SELECT id, position, consumer_name, entity, reason, "
	rows, err := c.db.QueryContext(c.Context(), columns+"CASE WHEN due_at IS NULL THEN 'parked' ELSE 'due' END FROM held_messages"+
		" UNION ALL "+columns+"'skipped' FROM skipped_messages ORDER BY id")
	return must(sqldb.Collect(rows, err, func(scan sqldb.Scan) (m storedRow, err error) {
		err = scan(&m.id, &m.number, &m.handler, &m.entity, &m.reason, &m.place)
		return m, err
	}))(c)
}

// choose chooses the tool and the selection.
func (c *repairCase) choose() {
	c.inConsole = c.random.IntN(2) == 0
	c.byError = oneOf(c.random, url.Values{}, url.Values{"cause": {"product"}}, url.Values{"error": {"such"}})
	candidates := slices.DeleteFunc(slices.Clone(c.atPreview), func(m storedRow) bool {
		return m.handler != "stock" || (m.place == isSkipped) != c.ofSkipped
	})
	needsIDs := !c.inConsole && (c.action == operate.Restore || c.action == operate.Erase)
	switch kind := c.random.IntN(6); {
	case len(candidates) == 0:
		c.inConsole = true // The command would need ids.
	case kind == 0:
		c.ids = []int64{oneOf(c.random, candidates...).id}
	case kind <= 2, needsIDs:
		for _, m := range candidates {
			if kind != 1 || len(c.ids) == 0 || c.random.IntN(10) > 0 {
				c.ids = append(c.ids, m.id)
			}
		}
	case kind == 3:
		c.reason = oneOf(c.random, candidates[0].reason, candidates[0].reason, c.anyReason())
	}
}

// matching is the model of a selection. It returns the messages that the action applies to, without a limit.
func (c *repairCase) matching() (all []storedRow) {
	runs := c.action == operate.Retry || c.action == operate.Restore
	for _, m := range c.atPreview {
		// In this test, the messages of a lane are in the order of their ids.
		isBlocked := slices.ContainsFunc(c.atPreview, func(earlier storedRow) bool {
			leavesToo := !runs && len(c.ids) > 0 && slices.Contains(all, earlier) && !c.skipRuns(earlier, c.atPreview)
			return earlier.id < m.id && earlier.sharesLane(m) && earlier.place != isSkipped && !leavesToo
		})
		switch {
		case m.handler != "stock", (m.place == isSkipped) != c.ofSkipped:
		case len(c.ids) > 0 && !slices.Contains(c.ids, m.id), c.reason != "" && m.reason != c.reason:
		case c.reason == heldstore.Behind && !c.ofSkipped: // It selects blocked messages, which no action takes without their ids.
		case runs && m.reason.Risky() && len(c.ids) == 0 && c.reason == "":
		case c.action == operate.Drop && m.number == 0, isBlocked && !c.ofSkipped:
		default:
			all = append(all, m)
		}
	}
	return all
}

// skipRuns reports whether the action is a skip that gives up the message's predecessor instead of the message.
func (c *repairCase) skipRuns(m storedRow, all []storedRow) bool {
	isFirst := !slices.ContainsFunc(all, func(earlier storedRow) bool {
		return earlier.id < m.id && earlier.sharesLane(m) && earlier.place != isSkipped
	})
	return c.action == operate.Skip && m.reason == heldstore.Missing && isFirst
}

// retrySome changes the errors of about half of the messages, as their retries would.
func (c *repairCase) retrySome() {
	for _, table := range []string{"held_messages", "skipped_messages"} {
		c.exec(fmt.Sprint("UPDATE ", table, " SET error = 'bad gateway', cause = 'gateway' WHERE id % 2 = ", c.random.IntN(2)))
	}
}

// disturb is what happens between the preview and the confirmation.
func (c *repairCase) disturb() {
	if isUnlisted := c.action == operate.Retry && len(c.matching()) > lowLimit; !isUnlisted {
		c.retrySome()
	}
	m := oneOf(c.random, c.atPreview...)
	if len(c.ids) == 1 {
		m = c.atPreview[slices.IndexFunc(c.atPreview, func(m storedRow) bool { return m.id == c.ids[0] })]
	}
	switch kind := c.random.IntN(5); {
	case kind == 0:
	case kind == 1: // The service holds another message.
		c.insert([]storedRow{{handler: "stock", entity: "new", number: 1, reason: cmp.Or(c.reason, heldstore.Failed), place: isParked}})
	case kind == 2: // A colleague skips or restores a message.
		action := operate.Skip
		if m.place == isSkipped {
			action = operate.Restore
		}
		c.some(action, operate.Filter{IDs: []int64{m.id}})
		c.exec("UPDATE held_messages SET due_at = NULL")
		c.disturbed = m
	default: // A message has run, and is stored for another reason.
		if reason := c.anyReason(); reason != heldstore.Missing || m.number > 0 {
			for _, table := range []string{"held_messages", "skipped_messages"} {
				c.exec(fmt.Sprintf("UPDATE %s SET reason = '%s' WHERE id = %d", table, reason, m.id))
			}
			c.disturbed = m
		}
	}
	c.atConfirmation = c.rows()
}

var (
	countInTitle  = regexp.MustCompile(`<h1>\w+ (more than )?(\d+) messages?\?`)
	countInOutput = regexp.MustCompile(`(more than )?(\d+) messages in all`)
	countInResult = regexp.MustCompile(`(?:[Dd]one: |Only |<h1>)(\d+) `)
	countReleased = regexp.MustCompile(`(\d+) released to run`)
)

// countIn returns the number that a pattern finds in its last group, plus one after "more than". Without a match it is 0.
func countIn(text string, pattern *regexp.Regexp) int {
	found := pattern.FindStringSubmatch(text)
	if found == nil {
		return 0
	}
	n, _ := strconv.Atoi(found[len(found)-1])
	return n + strings.Count(found[0], "more than")
}

func (c *repairCase) throughConsole() (d dialogue) {
	list := url.Values{"handler": {"stock"}, "reason": {string(c.reason)}, "skipped": {strconv.FormatBool(c.ofSkipped)}}
	maps.Copy(list, c.byError)
	if len(c.ids) > 0 {
		// The list had these messages when the operator ticked them, whatever its filter says of them now.
		m := oneOf(c.random, c.atPreview...)
		maps.Copy(list, oneOf(c.random, url.Values{}, url.Values{"reason": {string(m.reason)}}, url.Values{"entity": {m.entity}}))
	}
	form := lastForm(c.get("held?"+list.Encode(), wantPage{}))
	if !form.Has("back") { // The list is empty, and has no form.
		form = list
	}
	form.Set("scope", "all")
	if len(c.ids) > 0 {
		form.Set("scope", "picked")
		form["id"] = strings.Fields(strings.Trim(fmt.Sprint(c.ids), "[]"))
		c.retrySome()
	}
	if len(c.ids) == 1 && !c.ofSkipped {
		page := c.get(fmt.Sprint("message?id=", c.ids[0]), wantPage{})
		form = lastForm(page)
		if c.action == operate.Retry && strings.Contains(page, `value="retry" formaction="do"`) {
			d = dialogue{preview: page, announced: 1} // This button has no other preview.
		}
	}
	form.Set("do", string(c.action))
	form.Set("skipped", strconv.FormatBool(c.ofSkipped))
	if d.preview == "" {
		answer, page := c.open("preview", form)
		if answer.StatusCode != http.StatusOK || !strings.Contains(page, `action="do"`) {
			return dialogue{result: page}
		}
		d, form = dialogue{preview: page, announced: countIn(page, countInTitle)}, lastForm(page)
	}
	c.disturb()
	form.Set("note", "because")
	_, d.result = c.open("do", form)
	return d
}

// writerFunc is an [io.Writer] that never fails.
type writerFunc func(text string)

func (f writerFunc) Write(p []byte) (int, error) {
	f(string(p))
	return len(p), nil
}

func (c *repairCase) throughCommand() (d dialogue) {
	line := fmt.Sprint(c.action, " --handler stock --yes --as ann --note because --skipped=", c.ofSkipped, " ",
		strings.Trim(fmt.Sprint(c.ids), "[]"))
	if c.reason != "" {
		line += " --reason " + string(c.reason)
	}
	for name := range c.byError {
		line += " --" + name + " " + c.byError.Get(name)
	}
	operate.RunTo(c.Context(), c.store, writerFunc(func(text string) {
		d.result += text
		// The consequence ends the preview.
		if strings.HasPrefix(text, "They are") || strings.HasPrefix(text, "Where earlier") {
			d.preview, d.result = d.result, ""
			c.disturb()
		}
	}), strings.Fields(line)...)
	d.announced = cmp.Or(countIn(d.preview, countInOutput), strings.Count(d.preview, " of stock: "))
	return d
}

// check compares what has become of each message with what the operator has read.
func (c *repairCase) check(d dialogue) {
	matching, after := c.matching(), c.rows()
	defer func() {
		if c.Failed() {
			c.Logf("%s, reason %q, ids %v, disturbed %+v\n%+v\n%s\n%s", c.action, c.reason, c.ids, c.disturbed, c.atPreview, d.preview, d.result)
		}
	}()
	if d.preview == "" {
		require.Equal(c, c.atPreview, after, "messages have changed without a preview")
		isAllOrNothing := !c.inConsole && c.action != operate.Retry && c.action != operate.Restore
		if isAllOrNothing && len(c.ids) > 0 && len(matching) > lowLimit {
			require.True(c, strings.Contains(d.result, "limit"), "the refusal does not name the limit")
		} else if !isAllOrNothing || len(matching) >= len(c.ids) {
			require.Empty(c, matching, "the action is refused without a cause")
		}
		return
	}
	isUnlisted := c.action == operate.Retry && len(matching) > lowLimit
	isCut := c.action != operate.Retry && len(matching) > lowLimit
	promised := matching
	if isCut {
		promised = matching[:lowLimit]
	}
	assert.NotEmpty(c, promised, "an action on no message can be confirmed")
	assert.Equal(c, min(len(promised), lowLimit+1), d.announced, "the preview's count")
	assert.Equal(c, isCut, strings.Contains(d.preview, "More messages match"), "whether the preview says that more match")

	// Where risky messages are left out, the same words explain why.
	warnsOfRepeat := strings.Contains(d.preview, "may repeat an effect") && !strings.Contains(d.preview, "Left out: ")
	warnsOfRun := strings.Contains(d.preview, "earlier events are missing")
	runs := c.action == operate.Retry || c.action == operate.Restore
	assert.Equal(c, runs && slices.ContainsFunc(promised, func(m storedRow) bool { return m.reason.Risky() }), warnsOfRepeat,
		"whether the preview warns of a repeated effect")
	assert.Equal(c, slices.ContainsFunc(promised, func(m storedRow) bool { return c.skipRuns(m, c.atPreview) }), warnsOfRun,
		"whether the preview says that a skipped message runs")

	for _, id := range c.ids {
		if !slices.ContainsFunc(matching, func(m storedRow) bool { return m.id == id }) {
			assert.Regexp(c, reasonFor(id), d.preview, "the preview does not say why it leaves out message %d", id)
		}
	}

	changed, released := 0, 0
	for _, m := range c.atConfirmation {
		isThis := func(other storedRow) bool { return other.id == m.id }
		isPromised, isDisturbed, place := slices.ContainsFunc(promised, isThis), m.sharesLane(c.disturbed), isErased
		if i := slices.IndexFunc(after, isThis); i >= 0 {
			place = after[i].place
		}
		if place == m.place {
			assert.False(c, isPromised && !isDisturbed, "%+v is left out without a cause", m)
			// A retry by flags has no message to name once none matches.
			if isPromised && !isUnlisted && !strings.Contains(d.result, "no message matches any more") {
				assert.Regexp(c, reasonFor(m.id), d.result, "the result does not say why it leaves out %+v", m)
			}
			continue
		}
		changed++
		want := map[operate.Action]string{
			operate.Retry: isDue, operate.Restore: isDue, operate.Skip: isSkipped, operate.Drop: isSkipped, operate.Erase: isErased,
		}[c.action]
		if warnsOfRun && c.skipRuns(m, c.atConfirmation) {
			want = isDue
			released++
		}
		assert.True(c, isPromised || isUnlisted && isDisturbed, "%+v was not in the preview", m)
		assert.Equal(c, want, place, "what has become of %+v", m)
		assert.False(c, runs && m.reason.Risky() && !warnsOfRepeat, "%+v runs without a warning", m)
	}
	assert.Equal(c, changed-released, countIn(d.result, countInResult), "the result's count")
	assert.Equal(c, released, countIn(d.result, countReleased), "the result's count of messages that run instead")
}

// reasonFor matches the ways in which the tools say why they have left out a message.
func reasonFor(id int64) string {
	return fmt.Sprintf("message %d (is now held as|is blocked by|is event|was skipped|is skipped|is held,|has no number)", id)
}
