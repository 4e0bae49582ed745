package main

import (
	"database/sql"
	"encoding/json"
	"fmt"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
)

// event says that an order has a new status.
type event struct{ Order, Status int }

const (
	placed = 1 + iota
	paid
	shipped
)

// handler writes what an event causes, and returns messages to publish.
type handler struct {
	name, from, to string // the topics that it reads and publishes to
	work           func(tx *sql.Tx, e event) ([]*message.Message, error)
}

const statusHandler = "shop-status"

func (s shop) handlers() []handler {
	orders, invoices := s.topic("orders"), s.topic("invoices")
	return []handler{
		{statusHandler, orders, "", s.setStatus},
		{"shop-stock", orders, "", s.takeFromStock},
		{"shop-invoices", orders, invoices, s.writeInvoice},
		{"shop-mails", invoices, "", s.mailInvoice},
	}
}

func (s shop) setStatus(tx *sql.Tx, e event) ([]*message.Message, error) {
	_, err := s.exec(tx, "UPDATE orders SET status = $1 WHERE id = $2", e.Status, e.Order)
	return nil, err
}

// takeFromStock takes the goods of a new order. Each order is for a product of its own, so that
// the stock tells how often it was done.
func (s shop) takeFromStock(tx *sql.Tx, e event) ([]*message.Message, error) {
	if e.Status != placed {
		return nil, nil
	}
	_, err := s.exec(tx, "UPDATE products SET stock = stock - 1 WHERE id = $1", e.Order)
	return nil, err
}

// writeInvoice publishes the invoice of a paid order, unless there is one already.
func (s shop) writeInvoice(tx *sql.Tx, e event) ([]*message.Message, error) {
	if e.Status != paid {
		return nil, nil
	}
	isNew, err := s.exec(tx, "UPDATE orders SET invoiced = 1 WHERE id = $1 AND invoiced = 0", e.Order)
	if !isNew || err != nil {
		return nil, err
	}
	return []*message.Message{newMessage("invoice", e)}, nil
}

func (s shop) mailInvoice(tx *sql.Tx, e event) ([]*message.Message, error) {
	_, err := s.exec(tx, "UPDATE orders SET mails = mails + 1 WHERE id = $1", e.Order)
	return nil, err
}

// newMessage returns a message with the fields that the middlewares read. A copy of it has the
// same event_id, and no other message has it.
func newMessage(kind string, e event) *message.Message {
	payload, _ := json.Marshal(e) // two numbers
	msg := message.NewMessage(watermill.NewUUID(), payload)
	msg.Metadata.Set("event_id", fmt.Sprintf("%s-%d-%d", kind, e.Order, e.Status))
	msg.Metadata.Set("order_id", fmt.Sprint(e.Order))
	msg.Metadata.Set("version", fmt.Sprint(e.Status))
	return msg
}

func read(msg *message.Message) (e event, err error) { return e, json.Unmarshal(msg.Payload, &e) }
