package outbox

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
)

type lastMetadata struct{ message.Metadata }

func (p *lastMetadata) Close() error { return nil }

func (p *lastMetadata) Publish(_ string, messages ...*message.Message) error {
	p.Metadata = messages[0].Metadata
	return nil
}

func TestMetadataIsFittedToTheBrokersAttributes(t *testing.T) {
	t.Parallel()
	const marker, key, published = "ordering_handled", envelope.PartitionKey, envelope.PublishedAt
	sns := routerbind.PublisherTraits{RefusesEmpty: true, MaxAttributes: 10, Parameters: []string{"MessageGroupId"}, DiscardsExcess: true}
	for name, tt := range map[string]struct {
		traits  routerbind.PublisherTraits
		fields  int // of the application
		dropped []string
	}{
		"another broker":   {routerbind.PublisherTraits{}, 20, nil},
		"custom marshaler": {routerbind.PublisherTraits{RefusesEmpty: true}, 20, []string{"empty"}},
		"six fields":       {sns, 6, []string{"empty"}},
		"seven fields":     {sns, 7, []string{"empty", marker}},
		"eight fields":     {sns, 8, []string{"empty", marker, key}},
		"nine fields":      {sns, 9, []string{"empty", marker, published, key}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			msg := message.NewMessage("1", nil)
			msg.Metadata = message.Metadata{"empty": "", "MessageGroupId": "a", marker: "a", key: "a", published: "now"}
			for i := range tt.fields {
				msg.Metadata.Set(fmt.Sprint("field", i), "value")
			}
			stored, want := maps.Clone(msg.Metadata), maps.Clone(msg.Metadata)
			maps.DeleteFunc(want, func(field, _ string) bool { return slices.Contains(tt.dropped, field) })

			publisher := &lastMetadata{}
			o := &Outbox{publisher: publisher, traits: tt.traits, passesDelays: true}
			require.Nil(t, o.publish("invoices", []*message.Message{msg}))
			require.Equal(t, want, publisher.Metadata)
			require.Equal(t, stored, msg.Metadata)
		})
	}
}

func TestOutputThatSNSWouldDiscardIsNeitherStoredNorPublished(t *testing.T) {
	t.Parallel()
	publisher, msg := &lastMetadata{}, message.NewMessage("1", nil)
	o := &Outbox{publisher: publisher, passesDelays: true, traits: routerbind.PublisherTraits{
		Type: reflect.TypeOf(publisher), RefusesEmpty: true, MaxAttributes: 10, DiscardsExcess: true,
	}}
	msg.Metadata.Set(envelope.PartitionKey, "a")
	for i := range 9 {
		msg.Metadata.Set(fmt.Sprint("field", i), "value")
	}
	require.NoError(t, o.checkForThirdParty(publisher, "invoices", msg), "the key is left out")

	msg.Metadata.Set("tenth", "value")
	require.ErrorIs(t, o.checkForThirdParty(publisher, "invoices", msg), errs.ErrInvalidMessage)
	refusal := o.publish("invoices", []*message.Message{msg})
	require.Nil(t, publisher.Metadata, "an output that is stored already must stay stored")
	require.ErrorContains(t, refusal, "more than 10 message attributes")
}
