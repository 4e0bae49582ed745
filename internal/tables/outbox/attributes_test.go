package outbox

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/envelope"
	"github.com/watermillidempotent/watermill-idempotent/internal/routerbind"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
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
	sns := routerbind.PublisherTraits{RefusesEmpty: true, MaxAttributes: 10, Parameters: []string{"MessageGroupId"}}
	for name, tt := range map[string]struct {
		traits  routerbind.PublisherTraits
		fields  int // of the application
		dropped []string
		warns   bool
	}{
		"another broker":   {routerbind.PublisherTraits{}, 20, nil, false},
		"custom marshaler": {routerbind.PublisherTraits{RefusesEmpty: true}, 20, []string{"empty"}, false},
		"six fields":       {sns, 6, []string{"empty"}, false},
		"seven fields":     {sns, 7, []string{"empty", marker}, false},
		"eight fields":     {sns, 8, []string{"empty", marker, key}, false},
		"nine fields":      {sns, 9, []string{"empty", marker, published, key}, false},
		"ten fields":       {sns, 10, []string{"empty", marker, published, key}, true},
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

			publisher, logger := &lastMetadata{}, logs.NewRecorder()
			o := &Outbox{publisher: publisher, traits: tt.traits, passesDelays: true, log: errorLog{chosen: logger}}
			require.Nil(t, o.publish("invoices", []*message.Message{msg}))
			require.Equal(t, want, publisher.Metadata)
			require.Equal(t, stored, msg.Metadata)
			require.Equal(t, tt.warns, len(logger.Errors()) == 1)
		})
	}
}
