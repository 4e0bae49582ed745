package deduplicator

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope/extract"
)

// TimeFunc returns when a message was first published. The zero time means that
// the message does not say; an error, usually one that wraps [ErrTooOld], that
// what it says makes no sense: the plugin holds the message, and the plain
// middlewares poison it.
//
// The time must be that of the first publish. One that is renewed when a message
// is sent again, from a dead letter queue for example, makes an old message new.
type TimeFunc func(msg *message.Message) (time.Time, error)

// TimeFromMetadata returns a TimeFunc that reads a metadata field in RFC 3339, or in another common spelling
// with a UTC offset, such as "2026-03-01 10:00:00+00" or an HTTP date.
// The time is zero where the field is missing or empty.
//
// A year after 9999 is what an AMQP timestamp in milliseconds, microseconds or nanoseconds turns into. It is read in
// the one unit that gives a time from 1980 to 2200.
//
// The formats of NServiceBus, .NET's "/Date(…)/" and JavaScript's Date are read too. For .NET ticks and binary
// headers, write your own function: [TimeFromUnix] with time.Nanosecond would read ticks as a date in 1990.
func TimeFromMetadata(field string) TimeFunc {
	return func(msg *message.Message) (time.Time, error) {
		value := msg.Metadata.Get(field)
		if value == "" {
			return time.Time{}, nil
		}
		t, err := extract.Time(value)
		if err != nil {
			return time.Time{}, extract.Failure(ErrTooOld, fmt.Errorf("metadata field %q is not in RFC 3339: %w", field, err))
		}
		return t, nil
	}
}

// TimeFromJSON returns a TimeFunc that finds a value like [FromWrappedJSON] and parses it like [TimeFromMetadata].
// It also reads an object of seconds and nanoseconds, such as a Protobuf timestamp. A missing value is an error. For a
// number, use [TimeFromUnix].
func TimeFromJSON(field string) TimeFunc {
	path := extract.WrappedPath(field)
	return func(msg *message.Message) (time.Time, error) {
		parsed, err := path.Time(msg.Payload)
		return parsed, extract.Failure(ErrTooOld, err)
	}
}

// TimeFromUnix returns a TimeFunc that reads value as a decimal number of units since 1970, with or without a
// fraction. Unit is time.Second, Millisecond, Microsecond or Nanosecond. A missing value is an error, and so is a
// time outside the years 1980 to 2200, which catches a producer that uses another unit.
func TimeFromUnix(value KeyFunc, unit time.Duration) TimeFunc {
	return parsedTime(value, func(text string) (time.Time, error) { return extract.UnixTime(text, unit) })
}

// TimeFromLayout returns a TimeFunc that parses value with [time.ParseInLocation], for times without a UTC offset or
// in a local format. A missing value or a nil location is an error. Local times repeat when daylight saving time
// ends, so they make poor versions.
func TimeFromLayout(value KeyFunc, layout string, location *time.Location) TimeFunc {
	return parsedTime(value, func(text string) (time.Time, error) {
		if location == nil {
			return time.Time{}, errors.New("the location of TimeFromLayout is nil: give one, such as time.UTC")
		}
		parsed, err := time.ParseInLocation(layout, text, location)
		if err != nil { // The parser's own error would quote the value.
			return time.Time{}, fmt.Errorf("the time does not match the layout %q", layout)
		}
		return parsed, nil
	})
}

func parsedTime(value KeyFunc, parse func(text string) (time.Time, error)) TimeFunc {
	return func(msg *message.Message) (time.Time, error) {
		text, err := value(msg)
		if err != nil {
			return time.Time{}, extract.Failure(ErrTooOld, err)
		}
		parsed, err := parse(text)
		return parsed, extract.Failure(ErrTooOld, err)
	}
}

// TimeFromUUIDv7 returns a TimeFunc that reads the milliseconds in a key that is
// a UUID of version 7 (RFC 9562), with or without hyphens. Any other key is an
// error, including those of watermill.NewUUID, so make the ids with uuid.NewV7.
func TimeFromUUIDv7(key KeyFunc) TimeFunc {
	return func(msg *message.Message) (time.Time, error) {
		text, err := key(msg)
		if err != nil {
			return time.Time{}, err
		}
		raw, err := hex.DecodeString(strings.ReplaceAll(text, "-", ""))
		if err != nil || len(raw) != 16 || raw[6]>>4 != 7 || raw[8]>>6 != 0b10 {
			return time.Time{}, extract.Failure(ErrTooOld,
				errors.New("the key is not a UUID of version 7 (Normalize removes quotes, braces and urn:uuid:)"))
		}
		// The first 48 bits are the Unix time in milliseconds.
		return time.UnixMilli(int64(binary.BigEndian.Uint64(raw) >> 16)), nil
	}
}

// crockford is the alphabet of ULIDs.
const crockford = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"

// TimeFromULID returns a TimeFunc that reads the milliseconds in a key that is a
// ULID (https://github.com/ulid/spec), in upper or lower case. Any other key is an
// error.
func TimeFromULID(key KeyFunc) TimeFunc {
	return func(msg *message.Message) (time.Time, error) {
		text, err := key(msg)
		if err != nil {
			return time.Time{}, err
		}
		var milliseconds int64
		valid := len(text) == 26 && text[0] <= '7'
		for i, r := range strings.ToUpper(text) {
			digit := strings.IndexRune(crockford, r)
			valid = valid && digit >= 0
			if i < 10 {
				milliseconds = milliseconds<<5 | int64(digit)
			}
		}
		if !valid {
			return time.Time{}, extract.Failure(ErrTooOld, errors.New("the key is not a ULID"))
		}
		return time.UnixMilli(milliseconds), nil
	}
}
