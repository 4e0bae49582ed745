package operate

import (
	"maps"
	"net/url"
	"strings"
)

// A page of a list starts after the last row of the page before, so its address does not tell where that one started.
// The field "prior" therefore carries the starts of the earlier pages along.

// cursorFields say where a page starts.
var cursorFields = []string{"after", "due", "at", "before"}

// maxPrior keeps an address short. Whoever goes back further gets a link to the first page.
const maxPrior = 20

// pager has the addresses of a list's other pages. Those that it does not offer are empty.
type pager struct{ First, Previous, Next string }

// pagerOf returns the links of the page at the address here. Next is the cursor of the next page, or nil.
func pagerOf(here string, form, next url.Values) (p pager) {
	prior, cursor := form["prior"], cursorIn(form)
	if last := len(prior) - 1; last >= 0 {
		parsed, _ := url.ParseQuery(prior[last]) // A malformed value leads to the first page.
		previous := cursorIn(parsed)
		previous["prior"] = prior[:last]
		p.Previous = withQuery(here, previous)
	}
	if len(cursor) > 0 && len(prior) != 1 {
		p.First = withQuery(here, nil)
	}
	if next != nil {
		// The "&" keeps the first page's cursor from being dropped as an empty field.
		next["prior"] = append(prior[max(len(prior)-maxPrior, 0):], "&"+cursor.Encode())
		p.Next = withQuery(here, next)
	}
	return p
}

func cursorIn(form url.Values) url.Values {
	cursor := url.Values{}
	for _, name := range cursorFields {
		if value := form.Get(name); value != "" {
			cursor.Set(name, value)
		}
	}
	return cursor
}

// withQuery returns a relative address with further fields, and without its place in a list.
func withQuery(address string, fields url.Values) string {
	name, encoded, _ := strings.Cut(address, "?")
	query, _ := url.ParseQuery(encoded) // The console has encoded it.
	query.Del("prior")
	for _, field := range cursorFields {
		query.Del(field)
	}
	maps.Copy(query, fields)
	return name + "?" + query.Encode()
}
