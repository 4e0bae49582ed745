package operate

import (
	"fmt"
	"strings"
	"text/tabwriter"
)

func (t *terminal) print(format string, args ...any) {
	_, _ = fmt.Fprintf(t.out, format, args...)
}

// object prints one line of JSON.
func (t *terminal) object(v any) error {
	return writeJSON(t.out, v)
}

// table prints rows in columns. One long name must not push the others apart.
func (t *terminal) table(head string, rows func(row func(cells ...any))) {
	w := tabwriter.NewWriter(t.out, 0, 0, 2, ' ', 0)
	_, _ = fmt.Fprintln(w, strings.ReplaceAll(strings.Join(strings.Fields(head), "\t"), "_", " "))
	rows(func(cells ...any) {
		for i, cell := range cells {
			limit := 50
			if i == len(cells)-1 {
				limit = 150
			}
			if i > 0 {
				_, _ = fmt.Fprint(w, "\t")
			}
			_, _ = fmt.Fprint(w, short(fmt.Sprint(cell), limit))
		}
		_, _ = fmt.Fprintln(w)
	})
	_ = w.Flush()
}

// warn prints a line on stderr, where it does not disturb a script that reads JSON.
func (t *terminal) warn(says string) {
	_, _ = fmt.Fprintln(t.err, "held: "+says)
}
