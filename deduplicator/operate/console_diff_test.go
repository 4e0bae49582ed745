package operate

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestComparisonMarksEveryLineThatDiffers(t *testing.T) {
	t.Parallel()
	marked := func(view *contentView) string {
		var text string
		for _, p := range view.Payload {
			if p.Differs {
				text += p.Text
			}
		}
		return strings.Join(strings.Fields(text), "")
	}
	for _, c := range []struct{ original, correction, inOriginal, inCorrection string }{
		{`{"a":1,"b":2,"c":3}`, `{"a":0,"b":2,"c":4}`, `"a":1,"c":3`, `"a":0,"c":4`},
		{`{"a":1,"c":3}`, `{"a":1,"b":2,"c":3}`, "", `"b":2,`},
		{`[1,2,0]`, `[2,1,0]`, "1,2,", "2,1,"},
		{"x\nx\n", "x\n", "x", ""},
		{"", "text", "", "text"},
		{`{"a": 1}`, `{"a":1}`, "", ""},
	} {
		original := new(console).contentView("", Content{Payload: []byte(c.original)})
		correction := new(console).contentView("", Content{Payload: []byte(c.correction)})
		assert.Equal(t, c.inOriginal+c.inCorrection != "", markDifferences(original, correction), c.original)
		assert.Equal(t, []string{c.inOriginal, c.inCorrection}, []string{marked(original), marked(correction)})
	}
}
