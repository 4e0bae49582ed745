// Package upgrade applies the changelog's checklist to Go code that was written for the last release.
package upgrade

import (
	"regexp"
	"slices"
)

// Step is a step of the checklist that changes code.
type Step struct {
	Name    string
	rewrite func(code string) string

	// only lists the release's files that need the step, if the code alone does not show that.
	only []string
}

// Apply returns the code after the step. The path is that of its file in the release, or empty for a block of a page.
func (s Step) Apply(path, code string) string {
	if s.only != nil && !slices.Contains(s.only, path) {
		return code
	}
	return s.rewrite(code)
}

// Code applies the steps that any code may need.
func Code(code string) string {
	for _, step := range Steps {
		code = step.Apply("", code)
	}
	return code
}

// Steps are those that the release's examples and set-ups need, in the order in which to apply them.
var Steps = []Step{
	{
		Name:    "a requeue for a handler without stale rejection has AnyOrder",
		rewrite: replace(`broker\.RepairOptions\{`, "${0}AnyOrder: true,"),
		only:    []string{"examples/poisonqueue/poisonqueue.go"},
	},
	{
		Name: "a decorator of a Kafka subscriber passes InitializePoisonTopic on",
		rewrite: replace(`type shardPublisher interface`, `
			func (s *prefixingSubscriber) InitializePoisonTopic(topic string) error {
				if ours, ok := s.shardSubscriber.(*broker.Subscriber); ok {
					return ours.InitializePoisonTopic(s.prefix + topic)
				}
				return s.SubscribeInitialize(topic)
			}
			$0`),
		only: []string{"examples/recipes/rig_brokers_test.go"},
	},
	{
		Name: "outputs for the queues of NewDurableQueueConfig go through amqpshard's publisher",
		rewrite: replace(`(?s)(watermill-idempotent/middleware"\n)(.*)amqp\.NewPublisher\(config, logger\)`,
			`$1"github.com/watermillidempotent/watermill-idempotent/ordering/amqpshard"`+"\n"+
				`${2}amqpshard.NewWatermillPublisher(config, deduplicator.FromUUID(), logger)`),
		only: []string{"examples/outputs/main.go", "examples/timeouts/main.go"},
	},
}

func replace(pattern, replacement string) func(string) string {
	return func(code string) string { return regexp.MustCompile(pattern).ReplaceAllString(code, replacement) }
}
