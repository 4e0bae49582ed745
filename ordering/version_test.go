package ordering_test

import (
	"database/sql/driver"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

// B80: versions are numbers in one form; everything else is refused, since it
// can't be told which is newer.
func TestParseVersionB80(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]int64{
		"0": 0, "1": 1, "9": 9, "10": 10, "999": 999, "1000": 1000, "4611686018427387904": ordering.MaxVersion,
		"007": 7, "010": 10, "00": 0, "00000000000000000000000042": 42,
	} {
		if got, err := ordering.ParseVersion(text); got != want || err != nil {
			t.Errorf("%q: %d, %v", text, got, err)
		}
	}
	for _, text := range []string{
		"", "-1", "-0", "+1", "1e3", "1.0", "0x10", "0b1", "1_000", " 1", "1 ", "1\n", "1\x00", "ten", "١", "１",
		"4611686018427387905", "9223372036854775807", "9223372036854775808", "18446744073709551616", strings.Repeat("9", 100_000),
	} {
		got, err := ordering.ParseVersion(text)
		if got != 0 || !errors.Is(err, ordering.ErrInvalidVersion) {
			t.Errorf("%.40q: %d, %v", text, got, err)
		}
		if len(fmt.Sprint(err)) > 200 {
			t.Errorf("%.40q: the error has %d bytes", text, len(err.Error()))
		}
	}
}

func TestVersionFromMetadata(t *testing.T) {
	t.Parallel()
	msg := message.NewMessage("u", nil)
	msg.Metadata.Set("version", "12")
	if got, err := ordering.VersionFromMetadata("version")(msg); got != 12 || err != nil {
		t.Errorf("%d, %v", got, err)
	}
	_, err := ordering.VersionFromMetadata("revision")(msg)
	if !errors.Is(err, ordering.ErrInvalidVersion) || !strings.Contains(err.Error(), `"revision"`) {
		t.Errorf("error %v does not name the field", err)
	}
}

func FuzzParseVersion(f *testing.F) {
	f.Add("0")
	f.Add("9223372036854775807")
	f.Add("010")
	f.Fuzz(func(t *testing.T, text string) {
		version, err := ordering.ParseVersion(text)
		if err == nil && (version < 0 || strings.TrimLeft(fmt.Sprint(version), "0") != strings.TrimLeft(text, "0")) {
			t.Errorf("%q is %d", text, version)
		}
	})
}

func TestRequireAppliedSaysStaleOnlyIfNoRowHasChanged(t *testing.T) {
	t.Parallel()
	failure := errors.New("the statement has failed")
	require.NoError(t, ordering.RequireApplied(driver.RowsAffected(1), nil))
	require.NoError(t, ordering.RequireApplied(driver.RowsAffected(2), nil))
	require.ErrorContains(t, ordering.RequireApplied(driver.ResultNoRows, nil), "RowsAffected")
	require.ErrorIs(t, ordering.RequireApplied(driver.RowsAffected(0), nil), ordering.ErrStale)
	require.Equal(t, failure, ordering.RequireApplied(nil, failure))
}
