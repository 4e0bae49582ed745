package extract

import (
	"errors"
	"fmt"
	"math/big"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// zonedLayouts lists the spellings that identify an instant. When parsing, Go accepts a fraction after any seconds.
var zonedLayouts = func() []string {
	layouts := []string{
		"Mon, 2 Jan 2006 15:04:05 -0700", // email
		"Mon, 2 Jan 2006 15:04:05 GMT",   // HTTP
	}
	for _, local := range []string{
		"2006-01-02T15:04:05", "2006-01-02 15:04:05", "2006-01-02T15:04", "2006-01-02 15:04", "20060102T150405",
	} {
		for _, zone := range []string{"Z07:00", "Z0700", "Z07", " Z07:00", " Z0700", " UTC"} {
			layouts = append(layouts, local+zone)
		}
	}
	return layouts
}()

var (
	// zoneName matches what Java's ZonedDateTime and Go's Time.String print after the offset.
	zoneName = regexp.MustCompile(`\[[\w/+:-]+\]$|( [+-]\d{4}) [A-Z\d+-]+( M=[+-][\d.]+)?$`)

	// longYear matches a time in RFC 3339 but for a year after 9999, which package time formats and does not parse.
	longYear = regexp.MustCompile(`^([1-9]\d{4,11})-(\d\d)-(\d\d)T(\d\d):(\d\d):(\d\d)Z$`)

	localTime = regexp.MustCompile(`^\d{4}-\d\d-\d\d([T ][\d:.,]+)?$`)
)

var errBinary = errors.New("it is binary: decode it with encoding/binary in a function of your own")

// Time parses RFC 3339 and the other common spellings that include a UTC offset. It guesses no zone, and refuses a
// bare number.
func Time(text string) (time.Time, error) {
	const maxLength = 100
	if parsed, err := time.Parse(time.RFC3339Nano, text); err == nil {
		return parsed, nil
	}
	if len(text) > maxLength {
		return time.Time{}, fmt.Errorf("it has %d bytes", len(text))
	}

	isBinary := IsBinary(text)
	text = strings.ToUpper(strings.Trim(trimPadding(text), `"`))
	if parsed, ok := frameworkTime(text); ok {
		return parsed, nil
	}
	text = zoneName.ReplaceAllString(text, "$1")
	for _, layout := range zonedLayouts {
		if parsed, err := time.Parse(layout, text); err == nil {
			return parsed, nil
		}
	}

	switch {
	case isBinary:
		return time.Time{}, errBinary
	case longYear.MatchString(text):
		return rescaledTime(text)
	case decimal.MatchString(text):
		return time.Time{}, explainNumber(text)
	case localTime.MatchString(text):
		return time.Time{}, errors.New("it has no UTC offset: give its time zone with deduplicator.TimeFromLayout")
	}
	return time.Time{}, errors.New("give its layout and time zone with deduplicator.TimeFromLayout")
}

// rescaledTime recovers a Unix time in a smaller unit that was formatted as if it were in seconds. That happens when
// a producer puts milliseconds into the AMQP timestamp property. Text must match longYear.
func rescaledTime(text string) (time.Time, error) {
	var fields [6]int
	for i, digits := range longYear.FindStringSubmatch(text)[1:] {
		fields[i], _ = strconv.Atoi(digits) // An overflow fails the comparison below.
	}
	formatted := time.Date(fields[0], time.Month(fields[1]), fields[2], fields[3], fields[4], fields[5], 0, time.UTC)
	if formatted.Format(time.RFC3339) == text {
		for unit := range unitNames {
			if instant, ok := plausibleTime(big.NewRat(formatted.Unix(), 1), unit); ok {
				return instant, nil
			}
		}
	}
	return time.Time{}, errors.New("its year is after 9999: the producer must send its timestamp in seconds since 1970")
}

// The end of the plausible range is less than 1,000 times its start, so a timestamp is plausible in one unit at most.
const (
	firstPlausibleYear = 1980
	lastPlausibleYear  = 2200
)

var unitNames = map[time.Duration]string{
	time.Second:      "seconds",
	time.Millisecond: "milliseconds",
	time.Microsecond: "microseconds",
	time.Nanosecond:  "nanoseconds",
}

// UnixTime parses a number of units since 1970, which may have a fraction. It refuses a number in another unit.
func UnixTime(text string, unit time.Duration) (time.Time, error) {
	expected, ok := unitNames[unit]
	if !ok {
		return time.Time{}, fmt.Errorf("the unit is %v: give time.Second, Millisecond, Microsecond or Nanosecond", unit)
	}
	count, ok := parseDecimal(trimPadding(text))
	if !ok && IsBinary(text) {
		return time.Time{}, errBinary
	}
	if !ok {
		return time.Time{}, errors.New("the Unix time is not a decimal number: " +
			"read a date with deduplicator.TimeFromMetadata or TimeFromJSON")
	}
	if instant, ok := plausibleTime(count, unit); ok {
		return instant, nil
	}
	if err := explainTicks(count); err != nil {
		return time.Time{}, err
	}
	for other, actual := range unitNames {
		if _, ok := plausibleTime(count, other); ok {
			return time.Time{}, fmt.Errorf("the Unix time is in %s, not %s: correct the unit or the producer", actual, expected)
		}
	}
	return time.Time{}, fmt.Errorf("the Unix time is not within the years %d to %d", firstPlausibleYear, lastPlausibleYear)
}

func plausibleTime(count *big.Rat, unit time.Duration) (time.Time, bool) {
	nanoseconds := new(big.Int).Mul(count.Num(), big.NewInt(int64(unit)))
	nanoseconds.Quo(nanoseconds, count.Denom())
	if !nanoseconds.IsInt64() {
		return time.Time{}, false
	}
	instant := time.Unix(0, nanoseconds.Int64()).UTC()
	return instant, firstPlausibleYear <= instant.Year() && instant.Year() <= lastPlausibleYear
}
