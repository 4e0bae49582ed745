package recipes

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/ThreeDotsLabs/watermill/message/router/plugin"
)

// runUntilSignal runs a service until SIGTERM or SIGINT, and lets its running handlers finish. The Router gives up
// shortly before Kubernetes, by default, kills the process.
func runUntilSignal(
	db *sql.DB, publisher message.Publisher, logger watermill.LoggerAdapter, addHandlers func(*message.Router),
) error {
	router, err := message.NewRouter(message.RouterConfig{CloseTimeout: 28 * time.Second}, logger)
	if err != nil {
		return err
	}
	router.AddPlugin(plugin.SignalsHandler) // from watermill/message/router/plugin
	addHandlers(router)                     // your middlewares and handlers
	err = router.Run(context.Background())  // returns after the shutdown
	return errors.Join(err, publisher.Close(), db.Close())
}
