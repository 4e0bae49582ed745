package consumer

import (
	"fmt"
	"strings"
)

// needErrors has Watermill's middlewares that only act on errors, by a part of their function's name.
var needErrors = map[string]string{
	"watermill/message/router/middleware.Retry.Middleware":       "Retry",
	"watermill/message/router/middleware.poisonQueue.Middleware": "PoisonQueue",
}

// idleMiddlewares returns a warning for each middleware of a handler that waits for errors which the plugin hides.
func (p *Plugin) idleMiddlewares(handler string) []string {
	if p.Config.Errors != HideErrors {
		return nil
	}
	var warnings []string
	for _, extension := range p.router.Extensions(func(other string) bool { return other == handler }) {
		for function, name := range needErrors {
			if strings.Contains(extension, function) {
				warnings = append(warnings, fmt.Sprintf("Watermill's %s never sees an error of this handler, because the "+
					"plugin retries and holds its messages: remove it or add it only to unprotected handlers, and watch "+
					"the held messages; or keep it with middleware.ReturnErrors", name))
			}
		}
	}
	return warnings
}
