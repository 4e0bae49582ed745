package deduplicator_test

import (
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

// forSeeds checks a property with 500 fixed seeds and reports the first one that fails.
func forSeeds(t *testing.T, property func(random *rand.Rand)) {
	t.Helper()
	for seed := range uint64(500) {
		property(rand.New(rand.NewPCG(seed, 0)))
		if t.Failed() {
			t.Fatalf("seed %d", seed)
		}
	}
}

func randomText(random *rand.Rand) string {
	alphabet := []rune("aZ01 ~/\\\"{.\n\x00é世😀")
	text := make([]rune, 1+random.IntN(6))
	for i := range text {
		text[i] = alphabet[random.IntN(len(alphabet))]
	}
	return string(text)
}

func jsonString(t *testing.T, text string) string {
	t.Helper()
	quoted, err := json.Marshal(text)
	if err != nil {
		t.Fatal(err)
	}
	return string(quoted)
}

var escapeToken = strings.NewReplacer("~", "~0", "/", "~1")

// releasedFromJSON specifies the keys that FromJSON has stored in users' databases. It returns "" for no key.
func releasedFromJSON(payload, field string) string {
	if !strings.HasPrefix(field, "/") {
		field = "/" + escapeToken.Replace(field)
	}
	decoder := json.NewDecoder(strings.NewReader(payload))
	decoder.UseNumber()
	var node any
	if decoder.Decode(&node) != nil {
		return ""
	}
	for token := range strings.SplitSeq(field[1:], "/") {
		switch parent := node.(type) {
		case map[string]any:
			node = parent[strings.NewReplacer("~1", "/", "~0", "~").Replace(token)]
		case []any:
			index, err := strconv.ParseUint(token, 10, 31)
			if err != nil || index >= uint64(len(parent)) {
				return ""
			}
			node = parent[index]
		default:
			return ""
		}
	}
	if number, ok := node.(json.Number); ok {
		return number.String()
	}
	if text, ok := node.(string); ok && !strings.ContainsRune(text, utf8.RuneError) {
		return text
	}
	return ""
}

func TestKeySurvivesAnyNestingAndWrapping(t *testing.T) {
	t.Parallel()
	forSeeds(t, func(random *rand.Rand) {
		id := randomText(random)
		document, pointer := jsonString(t, id), ""
		for range 1 + random.IntN(4) {
			if random.IntN(3) == 0 {
				document, pointer = "[null, "+document+" ]", "/1"+pointer
			} else {
				name := randomText(random)
				document = fmt.Sprintf("{\"other\": 1,\r\n%s: %s}", jsonString(t, name), document)
				pointer = "/" + escapeToken.Replace(name) + pointer
			}
			switch random.IntN(6) {
			case 0:
				document = jsonString(t, document)
			case 1:
				document = jsonString(t, base64.StdEncoding.EncodeToString([]byte(document)))
			}
		}
		frame := binary.BigEndian.AppendUint32([]byte{0}, random.Uint32N(1<<24))
		for _, payload := range []string{
			document, "\ufeff" + document, string(frame) + document, inUTF16("\ufeff"+document, binary.LittleEndian),
		} {
			checkKey(t, deduplicator.FromWrappedJSON(pointer), withPayload(payload), id)
			checkKey(t, deduplicator.FromJSON(pointer), withPayload(payload), releasedFromJSON(payload, pointer))
		}
	})
}

func TestSpellingsOfOneIDShareAKey(t *testing.T) {
	t.Parallel()
	key := deduplicator.Normalize(headerValue)
	forSeeds(t, func(random *rand.Rand) {
		digits := fmt.Sprintf("%016x%016x", random.Uint64(), random.Uint64())
		uuid := strings.Join([]string{digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]}, "-")
		for _, spelling := range []string{
			uuid, digits, "{" + uuid + "}", "urn:uuid:" + uuid, `"` + uuid + `"`, "'" + uuid + "'",
		} {
			checkKey(t, key, withHeader(spelling), uuid)
			checkKey(t, key, withHeader(strings.ToUpper(spelling)), uuid)
		}

		number := random.Int64N(1<<53) >> random.IntN(53)
		for _, format := range []string{"%g", "%G", "%.1f"} {
			checkKey(t, key, withHeader(fmt.Sprintf(format, float64(number))), strconv.FormatInt(number, 10))
		}
	})
}

func TestTimeSurvivesAnyZoneAndUnit(t *testing.T) {
	t.Parallel()
	units := []time.Duration{time.Second, time.Millisecond, time.Microsecond, time.Nanosecond}
	forSeeds(t, func(random *rand.Rand) {
		check := func(read deduplicator.TimeFunc, text string, want time.Time) {
			got, err := read(withHeader(text))
			if !got.Equal(want) || (err != nil) != want.IsZero() {
				t.Errorf("%q: got %v, %v, want %v", text, got, err, want)
			}
		}
		zone := time.FixedZone("", (random.IntN(97)-48)*15*60)
		at := time.Unix(4e8+random.Int64N(6e9), random.Int64N(1e9)).In(zone)

		check(deduplicator.TimeFromMetadata("value"), at.String(), at)
		check(deduplicator.TimeFromMetadata("value"), at.Format(time.RFC1123Z), at.Truncate(time.Second))
		check(deduplicator.TimeFromUnix(headerValue, time.Second), fmt.Sprintf("%d.%09d", at.Unix(), at.Nanosecond()), at)
		for _, sent := range units {
			for _, expected := range units {
				var want time.Time // The wrong unit is always refused.
				if sent == expected {
					want = at.Truncate(sent)
				}
				check(deduplicator.TimeFromUnix(headerValue, expected), strconv.FormatInt(at.UnixNano()/int64(sent), 10), want)
			}
		}
	})
}

func FuzzFromJSON(f *testing.F) {
	for _, wrapped := range wrappedPayloads {
		f.Add(wrapped.payload, wrapped.field)
	}
	f.Add(` {"a":1,"a": [ -0.0e1 , "\ud800"]} trailing`, "/a/00")
	f.Fuzz(func(t *testing.T, payload, field string) {
		want := releasedFromJSON(payload, field)
		plain, err := deduplicator.FromJSON(field)(withPayload(payload))
		if plain != want || errors.Is(err, deduplicator.ErrNoKey) != (want == "") {
			t.Errorf("FromJSON: got %q, %v, want %q", plain, err, want)
		}
		wrapped, err := deduplicator.FromWrappedJSON(field)(withPayload(payload))
		mustAgree := want != "" && (err == nil || json.Valid([]byte(payload)))
		if mustAgree && wrapped != want || errors.Is(err, deduplicator.ErrNoKey) != (wrapped == "") {
			t.Errorf("FromWrappedJSON: got %q, %v, while FromJSON has %q", wrapped, err, want)
		}
	})
}

func FuzzNormalize(f *testing.F) {
	for _, id := range []string{`"{017F22E2-79B0-7CC3-98C4-DC0C0C07398F}"`, "1.000001e+06", `""a""`, "\x00 "} {
		f.Add(id)
	}
	key := deduplicator.Normalize(headerValue)
	f.Fuzz(func(t *testing.T, id string) {
		once, err := key(withHeader(id))
		if errors.Is(err, deduplicator.ErrNoKey) != (once == "") {
			t.Fatalf("got %q, %v", once, err)
		}
		checkKey(t, key, withHeader(once), once)
	})
}

func FuzzTime(f *testing.F) {
	for _, text := range []string{"2026-03-01T10:00:00Z", "2026-03-01 11:00:00 +0100 CET", "1772359200.5", "1.7e9"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		got, err := deduplicator.TimeFromMetadata("value")(withHeader(text))
		if err != nil && !errors.Is(err, deduplicator.ErrTooOld) {
			t.Errorf("got error %v", err)
		}
		if want, err := time.Parse(time.RFC3339Nano, text); err == nil && !got.Equal(want) {
			t.Errorf("got %v, want %v", got, want)
		}

		got, err = deduplicator.TimeFromUnix(headerValue, time.Second)(withHeader(text))
		seconds, floatErr := strconv.ParseFloat(text, 64)
		if err == nil && floatErr == nil && got.Sub(time.UnixMilli(int64(seconds*1000))).Abs() > time.Second {
			t.Errorf("got %v for %v seconds", got, seconds)
		}
	})
}
