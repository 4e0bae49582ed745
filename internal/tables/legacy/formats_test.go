package legacy

import (
	"maps"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
)

func FuzzParseStamp(f *testing.F) {
	f.Add("shop", "1", "stream", "7")
	f.Add("shop", "0", "stream", "7")
	f.Add("shop", "1", "stream", "9223372036854775808")
	f.Add("", "-1", "", "x")
	f.Fuzz(func(t *testing.T, producer, epoch, stream, number string) {
		metadata := message.Metadata{
			envelope.Producer: producer, epochHeader: epoch, streamHeader: stream, sequenceHeader: number, messageHeader: "id",
		}
		stamp, valid := ParseStamp(metadata)
		if valid && (stamp.Epoch < 1 || stamp.Number < 1 || stamp.Stored) {
			t.Errorf("%q is read as %+v", metadata, stamp)
		}
		for header := range metadata {
			partial := maps.Clone(metadata)
			delete(partial, header)
			if _, accepted := ParseStamp(partial); accepted {
				t.Errorf("accepted without %s", header)
			}
		}
		markStored(metadata)
		stamp.Stored = valid
		if stored, _ := ParseStamp(metadata); stored != stamp {
			t.Errorf("after the import it is %+v, want %+v", stored, stamp)
		}
	})
}
