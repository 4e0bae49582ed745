package ordering_test

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

var (
	jsonVersion = ordering.VersionFromJSON("v")
	timeVersion = ordering.VersionFromTime(deduplicator.TimeFromJSON("v"))
)

func withJSONValue(value string) *message.Message {
	return message.NewMessage("", []byte(`{"v":`+value+`}`))
}

func TestBadVersionsAreOnlyInvalidVersions(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		read          ordering.VersionFunc
		value, phrase string
	}{
		{jsonVersion, `null`, "null"},
		{jsonVersion, `-1`, "from 0"},
		{jsonVersion, `7.5`, "whole number"},
		{jsonVersion, `1.7e18`, "lost digits"},
		{jsonVersion, `4611686018427387905`, "2^62"},
		{jsonVersion, `"1.000"`, "integer"},
		{jsonVersion, `"secret"`, "integer"},
		{jsonVersion, `" 7"`, "Normalize"},
		{jsonVersion, `"2026-03-01T10:00:00Z"`, "VersionFromTime"},
		{jsonVersion, `{"t": 1777334454, "i": 2}`, "a function of your own"}, // The seconds alone would drop updates.
		{timeVersion, `"1969-12-31T23:59:59Z"`, "1969"},
		{timeVersion, `"9999-12-31T23:59:59Z"`, "9999"},
		{timeVersion, `1772359200`, "TimeFromUnix"},
		{ordering.VersionFromTime(deduplicator.TimeFromMetadata("v")), `7`, "no timestamp"},
		{ordering.VersionFrom(deduplicator.FromJSON("w")), `7`, `invalid version: the payload has nothing at "w"`},
	} {
		_, err := tt.read(withJSONValue(tt.value))
		if !errors.Is(err, ordering.ErrInvalidVersion) || !strings.Contains(err.Error(), tt.phrase) {
			t.Fatalf("%s: got error %v, want one mentioning %q", tt.value, err, tt.phrase)
		}
		if errors.Is(err, deduplicator.ErrNoKey) || errors.Is(err, deduplicator.ErrTooOld) {
			t.Errorf("%s: error %v is also of another kind", tt.value, err)
		}
		if strings.Contains(err.Error(), "secret") {
			t.Errorf("error %v quotes the payload", err)
		}
	}
}

func TestVersionSurvivesAnySpelling(t *testing.T) {
	t.Parallel()
	for seed := range uint64(500) {
		random := rand.New(rand.NewPCG(seed, 0))
		want := random.Int64N(ordering.MaxVersion) >> random.IntN(62)
		spellings := []string{strconv.FormatInt(want, 10), fmt.Sprintf(`"%0*d"`, random.IntN(30), want)}
		if want < 1<<53 {
			spellings = append(spellings, fmt.Sprintf("%d.0", want), strconv.FormatFloat(float64(want), 'e', -1, 64))
		}
		for _, spelling := range spellings {
			if got, err := jsonVersion(withJSONValue(spelling)); got != want || err != nil {
				t.Fatalf("seed %d: %s: got %d, %v", seed, spelling, got, err)
			}
		}
	}
}

func TestTimeVersionsCompareLikeTheirInstants(t *testing.T) {
	t.Parallel()
	for seed := range uint64(500) {
		random := rand.New(rand.NewPCG(seed, 0))
		inAnyZone := func(at time.Time) int64 {
			text := at.In(time.FixedZone("", (random.IntN(25)-12)*3600)).Format(time.RFC3339Nano)
			version, err := timeVersion(withJSONValue(strconv.Quote(text)))
			if err != nil {
				t.Fatalf("seed %d: %v", seed, err)
			}
			return version
		}
		first := time.Unix(0, random.Int64N(4e18))
		second := first.Add(time.Duration(random.Int64N(1<<45) >> random.IntN(50)))
		if cmp.Compare(inAnyZone(first), inAnyZone(second)) != first.Compare(second) {
			t.Fatalf("seed %d: the versions of %v and %v compare differently", seed, first, second)
		}
	}
}

func FuzzVersionFromJSON(f *testing.F) {
	for _, value := range []string{`7`, `"007"`, `7.0`, `1e3`, `-0.0`, `1e999`, `4611686018427387904`} {
		f.Add(value)
	}
	f.Fuzz(func(t *testing.T, value string) {
		got, err := jsonVersion(withJSONValue(value))
		if err != nil && !errors.Is(err, ordering.ErrInvalidVersion) || got < 0 || got > ordering.MaxVersion {
			t.Fatalf("got %d, %v", got, err)
		}
		want, floatErr := strconv.ParseFloat(strings.Trim(value, `"`), 64)
		if err == nil && floatErr == nil && float64(got) != want {
			t.Errorf("got %d, want %v", got, want)
		}
	})
}

// Python's json.dumps writes these values by default.
func TestSyntaxErrorNamesTheNumbersThatJSONLacks(t *testing.T) {
	t.Parallel()
	for _, value := range []string{"NaN", "Infinity"} {
		if _, err := jsonVersion(withJSONValue(value)); err == nil || !strings.Contains(err.Error(), value) {
			t.Errorf("got error %v, want one that names %s", err, value)
		}
	}
}
