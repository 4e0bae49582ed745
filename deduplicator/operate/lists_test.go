package operate_test

import (
	"fmt"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
)

func TestFilterThatALinkHasSetShowsAndStays(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.holdOrders("order", 5, deduplicator.Failed)
	r.exec("UPDATE held_messages SET cause = 'gateway', error = 'bad gateway' WHERE id <= 2")
	r.refuse("sold", "down", 1, 2)
	v := r.mount(viewOnly)
	for _, c := range []struct {
		list, query, label string
		rows               int
	}{
		{"held", "cause=gateway", "Only errors like “bad gateway”", 2},
		{"held", "id=1+2+3", "Only the messages 1 2 3", 3},
		{"outputs", "number=2", "Only output 2", 1},
	} {
		page := v.get(c.list+"?"+c.query, wantPage{text: c.label})
		filter := lastForm(regexp.MustCompile(`(?s)<form class="filter.*?</form>`).FindString(page))
		assert.Equal(t, c.rows, v.rowsOf(c.list+"?"+filter.Encode()), c.query)
	}
}

func TestListNamesTheEventUnderKeepOrder(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.broken.Store("7-paid", errBug)
	r.run(orderings["KeepOrder"]...)
	r.publish("order-7", 1, "7-paid", "7-shipped")
	assert.Regexp(t, `(?s)"sub">7-paid.*"sub">7-shipped`, r.mount(viewOnly).get("held?entity=order-7", wantPage{}))
}

func TestFiltersIgnoreStraySpacesButFindANameThatHasOne(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.hold("order-0", 1, deduplicator.Permanent)
	r.hold("order-0 ", 1, deduplicator.Permanent)
	r.hold("order-0 ", 2, deduplicator.Behind)
	r.schedule("billing", "timeout")
	r.storeOutputs(deduplicator.NewOutbox(r.store, nil), "sold", 1)
	v := r.mount(viewOnly)
	for _, list := range []string{
		"outputs?topic=sold+", "outputs?handler=+outbox", "outputs?entity=order-0+", "outputs?uuid=sold-0%09",
		"scheduled?topic=timeouts+", "scheduled?uuid=timeout+", "held?entity=order-0+",
	} {
		assert.Equal(t, 1, v.rowsOf(list), list)
	}
	assert.Equal(t, 2, v.rowsOf("held?entity="+url.QueryEscape("order-0⟨0020⟩")))
}

func TestCancelKeepsTheTicks(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.holdOrders("order", 3, deduplicator.Permanent)
	r.refuse("sold", "down", 1, 2, 3)
	r.schedule("stock", "first", "second", "third")
	v, ticked := r.mount(operate.Act), regexp.MustCompile(`name="(?:id|pick|scope)" value="(\w+)[^"]*" checked`)
	for _, c := range []struct{ list, action, preview, box, cancel string }{
		{"held", "skip", "preview", "id", "Cancel"},
		{"outputs", "skip", "preview-outputs", "pick", "Cancel"},
		{"scheduled", "cancel", "preview-cancel", "pick", "Keep them"},
	} {
		form := v.tickAll(c.list+"?handler=stock", c.action)
		form[c.box] = form[c.box][1:]
		for scope, want := range map[string][]string{"picked": {"2", "3", "picked"}, "all": {"all"}} {
			form.Set("scope", scope)
			list := v.get(linkTo(t, v.post(c.preview, form, wantPage{}), c.cancel), wantPage{})
			var got []string
			for _, box := range ticked.FindAllStringSubmatch(list, -1) {
				got = append(got, box[1])
			}
			assert.Equal(t, want, got, c.list)
		}
	}
}

func TestOutputsOfferAllThatMatchOnlyWhereThatIsAccepted(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.refuse("sold", "down", 1, 2)
	v := r.mount(operate.Act)
	for _, list := range []string{"outputs", "outputs?failed=true"} {
		page := v.get(list, wantPage{})
		assert.NotContains(t, page, "All that match")
		require.Contains(t, page, "Retry all failed…")
		form := lastForm(regexp.MustCompile(`(?s)<form id="retry-all".*?</form>`).FindString(page))
		form.Set("do", "retry")
		v.post("preview-outputs", form, wantPage{text: "Retry 2 outputs?"})
	}
	v.get("outputs?topic=sold", wantPage{text: "All that match"})
}

func TestEachPageOfAListLinksToTheOneBefore(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.holdMany(heldRows{handler: "stock", reason: "failed", count: 250})
	r.storeOutputs(deduplicator.NewOutbox(r.store, nil), "sold", 250)
	var uuids []string
	for i := range 250 {
		uuids = append(uuids, fmt.Sprint("timeout-", i))
	}
	r.schedule("stock", uuids...)
	for i := range 120 {
		noError(t, operate.ChangeHandler(t.Context(), r.store, operate.ResetBreaker, "stock", "ann", fmt.Sprint("attempt ", i)))
	}
	v, row := r.mount(viewOnly), regexp.MustCompile(`<th scope="row"><a href="[^"]+"|attempt \d+`)
	for _, list := range []string{"held?handler=stock", "outputs?topic=sold", "scheduled", "audit?find=stock"} {
		first := v.get(list, wantPage{})
		assert.False(t, strings.Contains(first, "Previous page") || strings.Contains(first, "First page"), list)
		second := v.get(linkTo(t, first, "Next page"), wantPage{})
		third := v.get(linkTo(t, second, "Next page"), wantPage{})
		wantRows := func(want, link, from string) (page string) {
			page = v.get(linkTo(t, from, link), wantPage{})
			assert.Equal(t, row.FindAllString(want, -1), row.FindAllString(page, -1), "%s of %s", link, list)
			return page
		}
		require.NotEqual(t, row.FindString(first), row.FindString(second))
		wantRows(first, "Previous page", wantRows(second, "Previous page", third))
		wantRows(first, "First page", third)
	}
}
