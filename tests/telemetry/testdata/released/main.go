// This program is built against the last release.
package main

import (
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/child"
	"github.com/watermillidempotent/watermill-idempotent/tests/telemetry/stock"
)

func main() { child.Main(stock.RunChild) }
