// Package recipes has the code that the manual shows for keys, transactions and timers. Copy from it; it exports nothing.
//
// A recipe works in the README's service, unless its first line says that it needs the plugin. One that adds
// middlewares replaces those of the README. List each topic that a recipe publishes to in broker.Config.Topics.
//
// The tests run each recipe in that service on RabbitMQ, with duplicates and failed attempts, and fail on a dead letter
// or a warning. Recipes that publish also run on Kafka. A block of the manual names its source file in a
// comment, and TestRecipesAreExcerptsOfTestedCode in tests/meta keeps the two equal.
package recipes
