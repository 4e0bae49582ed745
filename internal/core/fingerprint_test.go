package core

import (
	"crypto/sha256"
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestFingerprintIsReadWithAndWithoutItsPadding(t *testing.T) {
	t.Parallel()
	sold, returned := FingerprintOf([]byte("sold")), FingerprintOf([]byte("returned"))
	unpadded := slices.Concat(sold, FingerprintOf([]byte("a")))
	assert.Equal(t, slices.Concat(unpadded, make([]byte, 24)), WithEntity(sold, "a"), "it is still written with the padding")
	assert.Equal(t, sold, ContentOf(unpadded))

	for name, c := range map[string]struct {
		other  []byte
		isSame bool
	}{
		"unpadded too":           {unpadded, true},
		"padded":                 {WithEntity(sold, "a"), true},
		"no entity":              {sold, true},
		"other entity":           {WithEntity(sold, "b"), false},
		"other entity, unpadded": {slices.Concat(sold, FingerprintOf([]byte("b"))), false},
		"other content":          {WithEntity(returned, "a"), false},
		"other content alone":    {returned, false},
	} {
		assert.Equal(t, c.isSame, Claim{Fingerprint: c.other}.matches(unpadded), "claim: %s", name)
		assert.Equal(t, c.isSame, Claim{Fingerprint: unpadded}.matches(c.other), "recorded: %s", name)
	}
}

func TestFingerprintOfFormat1IsNotTakenForOneWithAnEntity(t *testing.T) {
	t.Parallel()
	unhashed, wholeHash := []byte("order-17"), sha256.Sum256([]byte("order-17"))
	for _, recorded := range [][]byte{unhashed, wholeHash[:]} {
		assert.True(t, Claim{Fingerprint: WithEntity(FingerprintOf(unhashed), "a")}.matches(recorded), "%x", recorded)
		assert.False(t, Claim{Fingerprint: WithEntity(FingerprintOf([]byte("order-18")), "a")}.matches(recorded), "%x", recorded)
	}
}
