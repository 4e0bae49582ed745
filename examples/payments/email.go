package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/mail"
	"net/smtp"
	"net/textproto"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/deduplicator/ledger"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
)

const sender = "orders@shop.example"

// shipment is the payload of an event.
type shipment struct{ OrderID, Email string }

// notifyCustomers returns a handler that sends one email for each shipment. The server is a host and port.
func notifyCustomers(effects *ledger.Ledger, server string) message.NoPublishHandlerFunc {
	return func(msg *message.Message) error {
		var s shipment
		if err := json.Unmarshal(msg.Payload, &s); err != nil {
			return middleware.Permanent(err)
		}
		to, err := mail.ParseAddress(s.Email)
		if err != nil {
			return middleware.Permanent(err)
		}
		ctx := msg.Context()

		email := ledger.AskOperator("shipping-email")
		_, err = ledger.Do(ctx, effects, email, s.Email, func(ctx context.Context, key string) (bool, error) {
			return true, sendEmail(ctx, server, to.Address, shippingEmail(to, s.OrderID, key))
		})
		if err != nil {
			return err
		}
		_, err = middleware.Tx(ctx).ExecContext(ctx, "INSERT INTO notifications (order_id) VALUES ($1)", s.OrderID)
		return err
	}
}

// shippingEmail puts the call's key into the Message-ID, so that an operator can find it in the mail server's log.
func shippingEmail(to *mail.Address, orderID, key string) string {
	return fmt.Sprintf(`From: %s
To: %s
Date: %s
Message-ID: <%s@shop.example>
Subject: Your order has shipped

Order %s is on its way.
`, sender, to, time.Now().Format(time.RFC1123Z), key, orderID)
}

// sendEmail replaces smtp.SendMail, which has no timeout, and whose error does not say whether the email may be sent.
func sendEmail(ctx context.Context, server, to, text string) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", server)
	if err != nil {
		return notSent(err)
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() }) // This also interrupts net/smtp, which takes no context.

	host, _, _ := net.SplitHostPort(server) // DialContext has checked it.
	client, err := smtp.NewClient(conn, host)
	if err != nil {
		return notSent(err)
	}
	body, err := writeEmail(client, to, text)
	if err != nil {
		return notSent(err)
	}

	// The server accepts the email when its body ends. If no reply follows, the outcome is unknown.
	err = body.Close()
	if reply, ok := errors.AsType[*textproto.Error](err); ok && reply.Code >= 400 {
		return notSent(err)
	}
	_ = conn.SetDeadline(time.Now().Add(time.Second))
	_ = client.Quit() // Its error says nothing about the email.
	return err
}

// writeEmail sends all but the end of the body. Unless the server is a local relay, call StartTLS and Auth here first.
func writeEmail(client *smtp.Client, to, text string) (io.Closer, error) {
	if err := client.Mail(sender); err != nil {
		return nil, err
	}
	if err := client.Rcpt(to); err != nil {
		return nil, err
	}
	body, err := client.Data()
	if err != nil {
		return nil, err
	}
	_, err = io.WriteString(body, text)
	return body, err
}

// notSent marks the error of an email that the server has certainly not accepted.
func notSent(err error) error {
	const mailboxBusy, mailboxFull = 450, 452
	reply, isReply := errors.AsType[*textproto.Error](err)
	switch {
	case isReply && reply.Code >= 500:
		return middleware.Permanent(err)
	case isReply && (reply.Code == mailboxBusy || reply.Code == mailboxFull):
		return fmt.Errorf("%w: %w", ledger.ErrNotDone, err) // One mailbox is no outage, and may never recover.
	}
	return fmt.Errorf("%w: %w: %w", deduplicator.ErrUnavailable, ledger.ErrNotDone, err)
}
