package envelope_test

import (
	"maps"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
)

// Metadata comes back as it was, whatever bytes it holds.
func FuzzMetadata(f *testing.F) {
	f.Add("", "", "", "")
	f.Add("k", "v", "K", "V")
	f.Add("\xff", "\xfe", "\xfe", "\xff") // JSON would make all of them U+FFFD
	f.Add("\xff", "1", "\ufffd", "2")
	f.Add("a", "\x00", "binary:", "binary:[]")
	f.Add("<", "& \u2028", `"`, `\u0041`)
	f.Fuzz(func(t *testing.T, k1, v1, k2, v2 string) {
		fields := map[string]string{k1: v1, k2: v2}
		got, err := envelope.Decode(envelope.Encode(fields))
		if err != nil || !maps.Equal(got, fields) {
			t.Errorf("%q came back as %q, %v", fields, got, err)
		}
	})
}

func TestMetadataOfNothing(t *testing.T) {
	t.Parallel()
	for _, fields := range []map[string]string{nil, {}} {
		got, err := envelope.Decode(envelope.Encode(fields))
		if err != nil || got == nil || len(got) != 0 {
			t.Errorf("%#v came back as %#v, %v; want an empty map that can be written to", fields, got, err)
		}
	}
}

func TestMetadataThatIsDamaged(t *testing.T) {
	t.Parallel()
	for _, encoded := range []string{"", "x", "{", `{"a":1}`, `["secret"]`, "binary:", "binary:{}", `binary:[["!","!"]]`} {
		_, err := envelope.Decode([]byte(encoded))
		if err == nil {
			t.Errorf("%q was accepted", encoded)
		} else if strings.Contains(err.Error(), "secret") {
			t.Errorf("the error shows the data: %v", err)
		}
	}
}

func TestHandlersCopyHasNoEmptyField(t *testing.T) {
	t.Parallel()
	input := message.NewMessage("1", nil)
	output := envelope.ForHandler(input).Copy()
	require.True(t, envelope.Copied(output.Metadata))
	for field, value := range output.Metadata {
		require.NotEmpty(t, value, "SQS and SNS would refuse %s", field)
	}
	require.Equal(t, message.Metadata{"ordering_handled": ""}, envelope.KeyFields(input), "stored keys are made of this")

	output.Metadata.Set(envelope.PartitionKey, "invoice")
	require.False(t, envelope.Inherited(output.Metadata))
}
