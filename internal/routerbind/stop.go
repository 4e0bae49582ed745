package routerbind

import (
	"slices"

	"github.com/ThreeDotsLabs/watermill/message"
)

// AddOutermostPublisherDecorator adds a decorator that wraps all others. It must be called from a plugin.
func (r *Router) AddOutermostPublisherDecorator(decorator message.PublisherDecorator) {
	all := fieldOf[[]message.PublisherDecorator](r.fields, "publisherDecorators")
	*all = slices.Insert(slices.Clone(*all), 0, decorator)
}
