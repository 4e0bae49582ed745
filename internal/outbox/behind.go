package outbox

import "github.com/ThreeDotsLabs/watermill/message"

// Behind returns the broker's publisher and the table behind a publisher of [Outbox.Publisher]. Both are nil for any
// other publisher.
func Behind(publisher message.Publisher) (message.Publisher, *Table) {
	if p, ok := publisher.(txPublisher); ok && p.outbox != nil {
		return p.outbox.publisher, p.outbox.table
	}
	return nil, nil
}

// Of returns the outbox behind a publisher of [Outbox.Publisher], or nil.
func Of(publisher message.Publisher) *Outbox {
	p, _ := publisher.(txPublisher)
	return p.outbox
}
