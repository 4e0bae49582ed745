package operate_test

import (
	"strconv"
	"strings"
	"testing"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

func TestUsageErrorsNameTheRemedyAndPrintNoHelp(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	for args, remedy := range map[string]string{
		"pause stock":            "give --handler NAME",
		"retry b1":               "held find shows the id",
		"find a b":               "find takes one",
		"list --reason faild":    "failed, ",
		"list --all":             "see held help",
		"schema --retention 30d": "720h",
	} {
		if out := r.held(2, remedy, "", strings.Fields(args)...); strings.Count(out, "\n") > 1 {
			t.Errorf("held %s prints more than its error:\n%s", args, out)
		}
	}
	r.held(0, "held doctor", "", "help", "no-such-command")
	r.held(0, "held doctor", "", "--help")
}

func TestBlockedMessageLinksToItsBlockerInsteadOfOfferingActions(t *testing.T) {
	t.Parallel()
	r := onSQLite(t)
	r.broken.Store("a1", middleware.Permanent(errBug))
	r.run(middleware.KeepOrder(byOrder))
	r.publish("a", 1, "a1", "a2")
	r.await(2, "SELECT COUNT(*) FROM held_messages")
	first := strconv.Itoa(r.count("SELECT MIN(id) FROM held_messages"))
	second := strconv.Itoa(r.count("SELECT MAX(id) FROM held_messages"))

	v := r.mount(operate.Act)
	v.page(200, "Retry now", "message?id="+first, nil)
	_, page := v.open("message?id="+second, nil)
	if strings.Contains(page, "Retry now") || !strings.Contains(page, `href="message?id=`+first+`"`) {
		t.Errorf("the page offers a retry, or has no link to message %s:\n%s", first, page)
	}
}
