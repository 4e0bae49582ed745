package extract

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/big"
	"regexp"
	"strconv"
	"strings"
	"time"
)

var (
	// dotNetDate matches the JSON dates of WCF and ServiceStack. Their milliseconds are in UTC whatever the offset.
	dotNetDate = regexp.MustCompile(`^\\?/DATE\((-?\d{1,15})([+-]\d{4})?\)\\?/$`)

	// colonFraction matches NServiceBus's headers, whose fraction no layout of package time can read.
	colonFraction = regexp.MustCompile(`^(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d):(\d{1,9}) Z$`)

	// zoneComment matches what JavaScript's Date.toString prints after the offset.
	zoneComment = regexp.MustCompile(` \([^()]*\)$`)
)

// frameworkTime parses the spellings of single frameworks. Text is in upper case.
func frameworkTime(text string) (time.Time, bool) {
	if groups := dotNetDate.FindStringSubmatch(text); groups != nil {
		milliseconds, err := strconv.ParseInt(groups[1], 10, 64)
		return time.UnixMilli(milliseconds).UTC(), err == nil
	}
	text = zoneComment.ReplaceAllString(colonFraction.ReplaceAllString(text, "$1.$2 Z"), "")
	for _, layout := range []string{
		"2006-01-02 15:04:05 Z",            // NServiceBus
		"Mon Jan 2 2006 15:04:05 GMT-0700", // JavaScript
		"Mon Jan 2 15:04:05 -0700 2006",    // Ruby
		"Mon Jan 2 15:04:05 UTC 2006",      // Java's Date; the names of other zones are ambiguous
		"Mon Jan 2 15:04:05 GMT 2006",
	} {
		if parsed, err := time.Parse(layout, text); err == nil {
			return parsed, true
		}
	}
	return time.Time{}, false
}

// explainNumber says how to read a time that is a bare number.
func explainNumber(text string) error {
	count, _ := parseDecimal(text)
	if err := explainTicks(count); err != nil {
		return err
	}
	for unit, name := range unitNames {
		if _, ok := plausibleTime(count, unit); ok {
			return fmt.Errorf("it is a number, probably of %s: give its unit with deduplicator.TimeFromUnix", name)
		}
	}
	return fmt.Errorf("it is a number, but not a Unix time from %d to %d: read digits such as 20060102150405 with "+
		"deduplicator.TimeFromLayout, and another epoch with a function of your own", firstPlausibleYear, lastPlausibleYear)
}

// explainTicks returns an error for a count of 100 ns since another epoch that lies in this century. Read as
// nanoseconds since 1970, it would be a time before 1991.
func explainTicks(count *big.Rat) error {
	const ticksPerSecond, year2000, year2100 = 1e7, 946684800, 4102444800
	ticks, _ := count.Float64()
	for name, epoch := range map[string]int64{"in .NET ticks": 62135596800, "a Windows FILETIME": 11644473600} {
		if seconds := ticks/ticksPerSecond - float64(epoch); year2000 <= seconds && seconds < year2100 {
			return fmt.Errorf("it is probably %s: convert it in a function of your own, with time.Unix(n/1e7-%d, n%%1e7*100)",
				name, epoch)
		}
	}
	return nil
}

// timestampFields are the names of seconds and nanoseconds in the timestamps of Protobuf, Firestore and Java's Instant.
var timestampFields = [][2]string{
	{"seconds", "nanos"}, {"_seconds", "_nanoseconds"}, {"epochSecond", "nano"},
}

// Time returns the time at the path: a value that [Time] parses, or an object of seconds and nanoseconds.
func (p Path) Time(payload []byte) (time.Time, error) {
	node, err := p.find(payload)
	if err != nil {
		return time.Time{}, err
	}
	if node[0] == '[' {
		return time.Time{}, fmt.Errorf("the payload at %q is an array: point to one of its elements, or if these are the "+
			"parts of a date, turn off the producer's WRITE_DATES_AS_TIMESTAMPS or parse them in a function of your own", p.field)
	}
	var fields object
	_ = json.Unmarshal(node, &fields) // Any other type leaves it nil.
	for _, names := range timestampFields {
		if fields.has(names[0]) {
			return timestamp(fields, names[0], names[1])
		}
	}
	value, err := p.scalar(node)
	if err != nil {
		return time.Time{}, err
	}
	parsed, err := Time(value.Text)
	if err != nil {
		return time.Time{}, fmt.Errorf("the payload at %q is not in RFC 3339: %w", p.field, err)
	}
	return parsed, nil
}

func timestamp(fields object, secondsField, nanosField string) (time.Time, error) {
	whole, err := UnixTime(strings.Trim(string(fields[secondsField]), `"`), time.Second)
	if err != nil || !fields.has(nanosField) {
		return whole, err
	}
	nanos, err := strconv.Atoi(strings.Trim(string(fields[nanosField]), `"`))
	if err != nil || nanos < 0 || nanos >= int(time.Second) {
		return time.Time{}, errors.New("the timestamp's " + nanosField + " must be from 0 to 999999999")
	}
	return whole.Add(time.Duration(nanos)), nil
}
