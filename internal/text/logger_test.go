package text_test

import (
	"errors"
	"log"
	"strings"
	"testing"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/text"
)

func TestDefaultLoggerSortsFieldsAndEndsWithTheError(t *testing.T) {
	var output strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&output) // slog's default logger writes there.
	fields := watermill.LogFields{"topic": 1, "handler": 2, "attempt": 3}
	for range 20 {
		output.Reset()
		logger := text.DefaultLogger()
		logger.Error("Failed", errors.New("broken"), fields)
		logger.With(watermill.LogFields{"z": 4, "y": 5}).Info("Done", fields)
		logger.Debug("Hidden", fields)
		require.Regexp(t, `^.*ERROR Failed attempt=3 handler=2 topic=1 error=broken\n`+
			`.*INFO Done y=5 z=4 attempt=3 handler=2 topic=1\n$`, output.String())
	}
}
