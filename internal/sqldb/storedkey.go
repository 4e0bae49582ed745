package sqldb

import (
	"crypto/sha256"
	"strings"
)

// StoredKey is [EncodeKey] for a name that may have been read from a table, or copied from a listing: a hash stays as it is.
func StoredKey(name string) string {
	if strings.HasPrefix(name, hashMark) && len(name) == len(hashMark)+2*sha256.Size {
		return name
	}
	return EncodeKey(name)
}
