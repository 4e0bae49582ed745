package broker

import (
	"maps"
	"slices"
	"strings"

	"github.com/ThreeDotsLabs/watermill"
)

// logMisspelling logs a subscription whose topic or consumer group is almost one that Config.Topics lists. Any other
// unlisted subscription is normal, because a service need only list the topics that it publishes to.
func (s *service) logMisspelling(topic, group string) {
	field, name, listed := "listed_topic", topic, slices.Sorted(maps.Keys(s.topics))
	hint := "if the topic is misspelt, it has been created, and stays empty"
	if groups, isListed := s.topics[topic]; isListed {
		field, name, listed = "listed_group", group, groups
		hint = "if the consumer group is misspelt, it misses what RabbitMQ has kept for the listed one"
	}
	similar := slices.IndexFunc(listed, func(other string) bool { return areAlike(name, other) })
	if similar >= 0 && !slices.Contains(listed, name) {
		s.logger.Info("A subscription's names are almost those in Config.Topics",
			watermill.LogFields{"topic": topic, "group": group, field: listed[similar], "hint": hint})
	}
}

// areAlike reports whether two names differ only in case and separators, and in at most one slip: a missing character,
// or two swapped neighbours. A digit or a replaced character is no slip, because it tells versions and regions apart.
func areAlike(a, b string) bool {
	sameSeparators := strings.NewReplacer("_", ".", "-", ".")
	a, b = sameSeparators.Replace(strings.ToLower(a)), sameSeparators.Replace(strings.ToLower(b))
	if len(a) < len(b) {
		a, b = b, a
	}
	for i := range len(a) {
		if '0' <= a[i] && a[i] <= '9' {
			continue
		}
		isMissing := a[:i]+a[i+1:] == b
		isSwapped := i > 0 && a[:i-1]+a[i:i+1]+a[i-1:i]+a[i+1:] == b
		if isMissing || isSwapped {
			return true
		}
	}
	return a == b
}
