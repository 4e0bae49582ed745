package console_test

import (
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// selectText selects an element's text, as with the mouse.
func (p *tab) selectText(selector string) {
	p.Helper()
	p.run("getSelection().selectAllChildren(document.querySelector(`"+selector+"`))", nil)
}

// refresh refreshes the overview, and returns the tab's title and the selected text.
func (p *tab) refresh() (title, selection string) {
	p.Helper()
	p.run("refresh().then(() => document.title)", &title)
	p.run("getSelection().toString()", &selection)
	return title, selection
}

func TestBadgeAndTitleFollowTheRefresh(t *testing.T) {
	t.Parallel()
	q := newQuiet(t)
	p := openTab(t, q.site)
	p.open(q.site)
	q.holdOrders(t)
	title, _ := p.refresh()
	assert.Contains(t, title, "5 messages are held")
	assert.Regexp(t, `^5\s+messages$`, p.text("nav .count"))

	q.skipAll(t)
	title, _ = p.refresh()
	assert.Contains(t, title, "Nothing is held")
	assert.Empty(t, p.text("nav .count"))
	assert.Empty(t, p.problems)
}

func TestSelectedTextSurvivesTheRefresh(t *testing.T) {
	t.Parallel()
	q := newQuiet(t)
	q.holdOrders(t)
	p := openTab(t, q.site)
	p.open(q.site)
	p.selectText(".err")
	q.hold(t)
	title, selection := p.refresh()
	assert.Contains(t, title, "6 messages are held")
	assert.Equal(t, "no such customer", selection)

	// While the selected text itself is out of date, the whole page stays as it is, and says so.
	p.selectText("h1")
	testdb.Exec(t, q.store.DB(), "DELETE FROM held_messages WHERE entity = 'order-7'")
	title, selection = p.refresh()
	assert.Contains(t, title, "6 messages are held")
	assert.Equal(t, "6 messages are held", selection)
	assert.Contains(t, p.text("[role=alert]"), "the text that you have selected")

	p.run("getSelection().removeAllRanges()", nil)
	title, _ = p.refresh()
	assert.Contains(t, title, "5 messages are held")
	assert.Empty(t, p.text("[role=alert]"))
	assert.Empty(t, p.problems)
}

func TestReloadEndsTheNoteOfAnActionAndBackShowsNoError(t *testing.T) {
	t.Parallel()
	q := newQuiet(t)
	q.holdOrders(t)
	p := openTab(t, q.site)
	p.open(q.site + "held")
	const skip = "document.querySelector('[value=skip]').click()"
	p.submit("document.querySelectorAll('tbody input')[1].click(); "+skip, "Skip 1 message?")
	p.submit("document.querySelector('.confirm a').click()", "1 selected")
	p.submit(skip, "order-1")
	p.typeInto("textarea", "a test")
	p.submit("document.querySelector('.confirm button').click()", "Done: 1 skipped")
	p.submit("location.reload()", "order-1")
	assert.Empty(t, p.text("[role=status]"))
	p.submit("history.back()", "Nothing is left to skip")
	assert.Empty(t, p.problems)
}
