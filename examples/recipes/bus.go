package recipes

import (
	"encoding/json"
	"fmt"

	"github.com/ThreeDotsLabs/watermill/components/cqrs"
)

// copyIDs is the OnPublish of a bus whose JSON events have the fields EventID and OrderID. It copies them to the
// metadata, where the README's publisher and middlewares read them.
func copyIDs(params cqrs.OnEventSendParams) error {
	var event struct{ EventID, OrderID string }
	if err := json.Unmarshal(params.Message.Payload, &event); err != nil {
		return err
	}
	if event.EventID == "" || event.OrderID == "" {
		return fmt.Errorf("event %s needs both an EventID and an OrderID", params.EventName)
	}
	params.Message.Metadata.Set("event_id", event.EventID)
	params.Message.Metadata.Set("order_id", event.OrderID)
	return nil
}
