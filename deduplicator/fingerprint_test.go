package deduplicator_test

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/internal/envelope/extract"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/seeds"
)

func fieldsOf(payload string, fields ...string) string {
	return string(deduplicator.FingerprintFromJSON(fields...)(withPayload(payload)))
}

// Hashes of these bytes are in users' databases.
func TestFingerprintFromJSONKeepsItsStoredForm(t *testing.T) {
	t.Parallel()
	const payload = `{"type": "<é>\n", "n": [1.50, -0, true, false, null, "", []], "order": {"total": 1e3, "id": {}}, "retries": 2}`
	empty := sha256.Sum256(nil)
	order := sha256.Sum256([]byte("2:id{" + string(empty[:]) + "}5:total1e3,"))
	want := "[1.50,-0,true,false,null,0:[]]{" + string(order[:]) + "}5:<é>\n"
	assert.Equal(t, want, fieldsOf(payload, "n", "order", "type"))
	assert.Equal(t, want, fieldsOf(payload, "/type", "order", "/n", "n"))
}

func TestFingerprintFromJSONTellsSimilarValuesApart(t *testing.T) {
	t.Parallel()
	seen := map[string]string{}
	for _, values := range [][2]string{
		{`1`, `23`}, {`12`, `3`}, {`23`, `1`}, {`"1"`, `23`}, {`1.0`, `23`}, {`"a"`, `"bc"`}, {`"ab"`, `"c"`}, {`""`, `"0:"`},
		{`null`, `0`}, {`"null"`, `0`}, {`false`, `0`}, {`""`, `0`}, {`[]`, `0`}, {`{}`, `0`}, {`[null]`, `0`}, {`{"":null}`, `0`},
		{`[1,2]`, `0`}, {`[2,1]`, `0`}, {`[[1],2]`, `0`}, {`[[1,2]]`, `0`}, {`[12]`, `0`},
		{`9007199254740992`, `0`}, {`9007199254740993`, `0`}, {`1e999`, `0`}, {`2e999`, `0`},
		{`{"a":1,"a":2}`, `0`}, {`{"a":2,"a":1}`, `0`}, {`{"a":2}`, `0`}, {`{"A":2}`, `0`},
	} {
		payload := fmt.Sprintf(`{"x": %s, "y": %s}`, values[0], values[1])
		encoded := fieldsOf(payload, "x", "y")
		assert.NotContains(t, encoded, extract.Unread, payload)
		assert.Empty(t, seen[encoded], "it has the fingerprint of %s", payload)
		seen[encoded] = payload
	}
}

func TestFingerprintFromJSONReadsThroughWrappings(t *testing.T) {
	t.Parallel()
	want := fieldsOf(`{"Message": {"items": [{"id": 7}]}}`, "/Message/items/0")
	require.NotContains(t, want, extract.Unread)
	assert.Equal(t, want, fieldsOf("\ufeff"+`{"Message": "{\"items\":[{\"id\":7}],\"retries\":1}"}`, "/Message/items/0"))
}

func TestFingerprintFromJSONFallsBackToAPayloadThatItCannotRead(t *testing.T) {
	t.Parallel()
	for _, payload := range []string{
		``, `not JSON`, `{"x": 1`, `{"x": 1}`, `{"X": 1, "y": 2}`, `[1, 2]`, `{"x": 1, "y": 2} {"x": 3, "y": 4}`,
		`{"x": 1, "y": "\ud800"}`, `{"x": 1, "y": ["` + "\xff" + `", 2]}`, `{"x": {"` + "\xfe" + `": 1}, "y": 2}`,
		`{"x": 1, "y": ` + strings.Repeat("[", 10_001) + strings.Repeat("]", 10_001) + `}`,
	} {
		assert.Equal(t, extract.Unread+payload, fieldsOf(payload, "x", "y"))
	}
	assert.Equal(t, extract.Unread+`{"x": 1}`, fieldsOf(`{"x": 1}`), "without fields")
}

func TestFingerprintFromJSONReadsTheDeepestPayload(t *testing.T) {
	t.Parallel()
	nested := func(value string) string {
		return strings.Repeat(`{"x":`, 10_000) + value + strings.Repeat("}", 10_000)
	}
	require.NotContains(t, fieldsOf(nested("1"), "x"), extract.Unread)
	assert.NotEqual(t, fieldsOf(nested("1"), "x"), fieldsOf(nested("2"), "x"))
}

// jsonValue is a random value. Its few forms make equal ones likely.
type jsonValue struct {
	literal  string // a number, true, false or null
	text     *string
	elements []jsonValue
	members  map[string]jsonValue
}

func randomValue(random *rand.Rand, depth int) jsonValue {
	texts := []string{"", "1", "a", "é😀", "\"\n"}
	switch kind := random.IntN(2 + min(depth, 2)); kind {
	case 0:
		return jsonValue{literal: []string{"1", "1.0", "null", "true"}[random.IntN(4)]}
	case 1:
		return jsonValue{text: &texts[random.IntN(len(texts))]}
	case 2:
		value := jsonValue{members: map[string]jsonValue{}}
		for range random.IntN(4) {
			value.members[texts[random.IntN(len(texts))]] = randomValue(random, depth-1)
		}
		return value
	}
	value := jsonValue{elements: []jsonValue{}}
	for range random.IntN(3) {
		value.elements = append(value.elements, randomValue(random, depth-1))
	}
	return value
}

// spell writes the value with random spacing, escapes and order of members.
func (v jsonValue) spell(random *rand.Rand) string {
	space := func() string { return []string{"", " ", "\n\t", "\r"}[random.IntN(4)] }
	var parts []string
	switch {
	case v.text != nil:
		return space() + spellString(random, *v.text) + space()
	case v.members != nil:
		for _, name := range slices.Sorted(maps.Keys(v.members)) {
			parts = append(parts, space()+spellString(random, name)+space()+":"+v.members[name].spell(random))
		}
		random.Shuffle(len(parts), reflect.Swapper(parts))
		return "{" + strings.Join(parts, ",") + space() + "}"
	case v.elements != nil:
		for _, element := range v.elements {
			parts = append(parts, element.spell(random))
		}
		return "[" + strings.Join(parts, ",") + space() + "]"
	}
	return space() + v.literal + space()
}

func spellString(random *rand.Rand, text string) string {
	var spelled strings.Builder
	for _, character := range text {
		if character > '"' && random.IntN(2) == 0 {
			spelled.WriteRune(character)
			continue
		}
		for _, unit := range utf16.AppendRune(nil, character) {
			fmt.Fprintf(&spelled, `\u%04x`, unit)
		}
	}
	return `"` + spelled.String() + `"`
}

func TestFingerprintFromJSONIsEqualExactlyIfTheFieldsAre(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(seeds.FromEnv(t, "FINGERPRINT_SEED"), 0))
	seen, repeats := map[string][2]jsonValue{}, 0
	for range 2000 {
		values := [2]jsonValue{randomValue(random, 3), randomValue(random, 1)}
		send := func() string {
			data := jsonValue{members: map[string]jsonValue{"y": values[1], "sent": randomValue(random, 1)}}
			return jsonValue{members: map[string]jsonValue{"x": values[0], "data": data, "retries": randomValue(random, 2)}}.spell(random)
		}
		first, resend := send(), send()
		encoded := fieldsOf(first, "x", "/data/y")
		require.Equal(t, encoded, fieldsOf(resend, "x", "/data/y"), "%s\n%s", first, resend)
		if earlier, isSeen := seen[encoded]; isSeen {
			require.Equal(t, earlier, values, first)
			repeats++
		}
		seen[encoded] = values
	}
	require.Positive(t, repeats)
}

// FuzzFingerprintFromJSON compares the extractor with the standard decoder.
func FuzzFingerprintFromJSON(f *testing.F) {
	f.Add(`{"a": [1, "b"], "c": null}`, `{"c":null,"a":[1,"\u0062"]}`)
	f.Add(`["1", 2]`, `[1, "2"]`)
	f.Add(`"\ud800"`, `"\udc00"`)
	f.Add(`1, "x": {"a": 1, "a": 2}`, `{"a": 2}`)
	f.Fuzz(func(t *testing.T, first, second string) {
		first, second = `{"x": `+first+`}`, `{"x": `+second+`}`
		encoded := fieldsOf(first, "x")
		if strings.HasPrefix(encoded, extract.Unread) {
			require.Equal(t, extract.Unread+first, encoded)
			return
		}
		var indented bytes.Buffer
		if json.Indent(&indented, []byte(first), "", " ") == nil {
			require.Equal(t, encoded, fieldsOf(indented.String(), "x"))
		}
		if encoded == fieldsOf(second, "x") {
			require.Equal(t, decodedX(t, first), decodedX(t, second))
		}
	})
}

func decodedX(t *testing.T, payload string) any {
	decoder := json.NewDecoder(strings.NewReader(payload))
	decoder.UseNumber()
	var fields map[string]any
	require.NoError(t, decoder.Decode(&fields))
	return fields["x"]
}
