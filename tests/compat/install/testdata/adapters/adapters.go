package main

import (
	"context"
	"os"

	"github.com/watermillidempotent/watermill-idempotent/deduplicator/operate"
	_ "github.com/watermillidempotent/watermill-idempotent/deduplicator/pgxstore"
	_ "github.com/watermillidempotent/watermill-idempotent/deduplicator/redisstore"
	_ "github.com/watermillidempotent/watermill-idempotent/middleware/telemetry"
	_ "github.com/watermillidempotent/watermill-idempotent/ordering/broker"
)

func init() { operate.Command(context.Background(), nil, os.Args[1:]) }
