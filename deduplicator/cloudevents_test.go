package deduplicator_test

import (
	"fmt"
	"math/rand/v2"
	"net/textproto"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
)

func ExampleFromCloudEvent() {
	binary := message.NewMessage("", []byte(`{"id":"order-7"}`))
	binary.Metadata = message.Metadata{"Ce-Specversion": "1.0", "Ce-Source": "/shop", "Ce-Id": "e1"}
	structured := message.NewMessage("", []byte(`{"specversion":"1.0","source":"/shop","id":"e1","data":{}}`))

	fmt.Println(deduplicator.FromCloudEvent()(binary))
	fmt.Println(deduplicator.FromCloudEvent()(structured))
	// Output:
	// 5:/shop2:e1 <nil>
	// 5:/shop2:e1 <nil>
}

func ExampleFromCloudEventAttribute() {
	msg := message.NewMessage("", nil)
	msg.Metadata = message.Metadata{"ce_specversion": "1.0", "ce_subject": "order-7"}
	fmt.Println(deduplicator.FromCloudEventAttribute("subject")(msg))
	// Output: order-7 <nil>
}

const dataLikeAttributes = `{"id":"secret","source":"secret"}`

var cloudEventPrefixes = []string{"ce_", "ce-", "cloudEvents_", "cloudEvents:", ""}

func TestCloudEventHasOneKeyInEveryBinding(t *testing.T) {
	spellings := []func(string) string{strings.Clone, strings.ToLower, strings.ToUpper, textproto.CanonicalMIMEHeaderKey}
	forSeeds(t, func(random *rand.Rand) {
		source, id := randomText(random), randomText(random)
		want := fmt.Sprintf("%d:%s%d:%s", len(source), source, len(id), id)

		prefix, spell := cloudEventPrefixes[random.IntN(len(cloudEventPrefixes))], spellings[random.IntN(len(spellings))]
		binary := withPayload(dataLikeAttributes)
		binary.Metadata = message.Metadata{
			spell(prefix + "specversion"): "1.0", spell(prefix + "source"): source, spell(prefix + "id"): id,
		}
		checkKey(t, deduplicator.FromCloudEvent(), binary, want)

		structured := fmt.Sprintf(`{"data":%s,"specversion":"1.0","source":%s,"id":%s}`,
			dataLikeAttributes, jsonString(t, source), jsonString(t, id))
		checkKey(t, deduplicator.FromCloudEvent(), withPayload(structured), want)

		delete(binary.Metadata, spell(prefix+[]string{"specversion", "source", "id"}[random.IntN(3)]))
		checkKey(t, deduplicator.FromCloudEvent(), binary, "")
	})
}

func TestCloudEventModeIsNeverGuessed(t *testing.T) {
	const structured = `{"specversion":"1.0","id":"inner"}`
	for name, tt := range map[string]struct {
		headers              message.Metadata
		payload, want, cause string
	}{
		"an event as data": {message.Metadata{"ce_specversion": "1.0", "ce_id": "outer"}, structured, "outer", ""},
		"copied headers": {message.Metadata{
			"ce_specversion": "1.0", "ce_id": "outer", "Content-Type": "Application/CloudEvents+JSON; charset=utf-8",
		}, structured, "inner", ""},
		"the application's own id": {
			message.Metadata{"ce_specversion": "1.0", "ce_id": "a", "specversion": "1.0", "id": "b"}, "", "a", "",
		},
		"two bindings": {
			message.Metadata{"ce_specversion": "1.0", "ce_id": "a", "Ce-Specversion": "1.0", "Ce-Id": "b"}, "", "", "different",
		},
		"lost headers": {nil, dataLikeAttributes, "", "not a CloudEvent"},
		"batch":        {message.Metadata{"content_type": "application/cloudevents-batch+json"}, "[]", "", "batch"},
	} {
		t.Run(name, func(t *testing.T) {
			msg := withPayload(tt.payload)
			msg.Metadata = tt.headers
			id, err := deduplicator.FromCloudEventAttribute("id")(msg)
			assert.Equal(t, tt.want, id)
			if tt.cause != "" {
				wantError(t, err, deduplicator.ErrNoKey, tt.cause)
			}
		})
	}
}

func FuzzCloudEvent(f *testing.F) {
	f.Add("Ce-", "e1", dataLikeAttributes)
	f.Add("x-", "e1", dataLikeAttributes)
	f.Add("", "", `{"specversion":"1.0","id":7}`)
	f.Fuzz(func(t *testing.T, prefix, id, payload string) {
		msg := withPayload(payload)
		msg.Metadata = message.Metadata{prefix + "specversion": "1.0", prefix + "id": id}
		got, err := deduplicator.FromCloudEventAttribute("id")(msg)
		if err != nil {
			require.ErrorIs(t, err, deduplicator.ErrNoKey)
			return
		}
		require.NotEmpty(t, got)
		if got != id { // Only a structured event may supply it.
			for _, known := range cloudEventPrefixes {
				require.False(t, strings.EqualFold(prefix, known))
			}
			_, err := deduplicator.FromWrappedJSON("specversion")(msg)
			require.NoError(t, err)
		}
	})
}
