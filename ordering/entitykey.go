package ordering

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
)

// EntityInt64 returns the partition key of an entity with a numeric id: the id in decimal.
func EntityInt64(id int64) string { return strconv.FormatInt(id, 10) }

var canonicalUUID = regexp.MustCompile(`^[[:xdigit:]]{8}(-[[:xdigit:]]{4}){3}-[[:xdigit:]]{12}$`)

// EntityUUID returns the partition key of an entity whose id is a UUID: its 36 characters in lower case. It returns
// [ErrInvalidKey] unless text is 8-4-4-4-12 hexadecimal digits.
func EntityUUID(text string) (string, error) {
	if !canonicalUUID.MatchString(text) {
		return "", fmt.Errorf("%w: %.40q must be a UUID of 8-4-4-4-12 hexadecimal digits", ErrInvalidKey, text)
	}
	return strings.ToLower(text), nil
}

// EntityParts returns the partition key of an entity with a composite id, such as a tenant and an order number. Each
// part follows its length in bytes and a colon, so that ("a", "bc") and ("ab", "c") differ.
func EntityParts(parts ...string) string {
	var key strings.Builder
	for _, part := range parts {
		key.WriteString(strconv.Itoa(len(part)))
		key.WriteByte(':')
		key.WriteString(part)
	}
	return key.String()
}
