package middleware_test

import (
	"context"
	"database/sql"
	"log"

	"github.com/ThreeDotsLabs/watermill/message"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator"
	"github.com/watermillidempotent/watermill-idempotent/middleware"
	"github.com/watermillidempotent/watermill-idempotent/ordering"
)

func ExampleSequenceFromFirstSeen() {
	db, err := sql.Open("sqlite", "file:accounts.db")
	if err != nil {
		log.Fatal(err)
	}
	store, err := deduplicator.Open(context.Background(), db)
	if err != nil {
		log.Fatal(err)
	}

	// If an account's events arrive as 41, 43, 42, they take effect as 41, 42, 43.
	sequence := middleware.SequenceFromFirstSeen(deduplicator.FromJSON("account"), ordering.VersionFromJSON("number"))
	router := message.NewDefaultRouter(nil)
	router.AddPlugin(middleware.Deduplicate(store, deduplicator.FromJSON("id"), sequence))
}
