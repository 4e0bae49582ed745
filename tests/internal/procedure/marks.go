package procedure

const (
	changing     = "operations/changing.md"
	failover     = "operations/failover.md"
	lostMessages = "operations/lost-messages.md"
)

// These are the links to steps that several procedures share.
const (
	catchUp  = "#catching-up"
	copyKeys = "#copying-keys-and-versions"
	drain    = "#draining-a-topic"
	pause    = "#pausing-a-producer"
	repair   = "#repairing-a-handler"
	replay   = "#replaying-events"
)

// These procedures change a live service.
var (
	AddHandler    = define(changing, "Adding a handler", "--reset-offsets --to-latest", unmarked)
	RenameHandler = define(changing, "Renaming a handler", unmarked, "held rename-handler", "poisoned requeue --handler")
	SplitHandler  = define(changing, "Splitting a handler", "#adding-a-handler", catchUp, copyKeys, unmarked)
	MergeHandlers = define(changing, "Merging handlers", drain, copyKeys, "onlyTypes", "#removing-a-handler")
	RollBackMerge = define(changing, "Rolling back a merge", unmarked, copyKeys, "poisoned requeue --all")
	RemoveHandler = define(changing, "Removing a handler",
		catchUp, "Config.Topics", "poisoned discard", "orders.stock.<number>", "DELETE FROM processed_messages")

	AddType      = define(changing, "Adding a type", "onlyTypes", unmarked, "poisoned requeue --field")
	RenameType   = define(changing, "Renaming a type", "#an-alias-for-a-renamed-type", unmarked, replay)
	RollBackType = define(changing, "Rolling back a type", "onlyTypes", "#adding-a-type")

	DrainTopic  = define(changing, "Draining a topic", pause, catchUp, unmarked)
	ChangeTopic = define(changing, "Changing a topic",
		drain, "UPDATE output_messages", "Config.Topics", "#redirecting-dead-letters", "#removing-a-handler")

	MoveQueues = define("start/adopting.md", "RabbitMQ queues",
		"#requeueing-a-dead-letter", "broker.Open", "rabbitmq.md#other-producers")
)

// These procedures bring back lost or dropped events.
var (
	RepairLoss     = define(lostMessages, "The broker has lost messages", "#policies", unmarked, repair)
	ResendAll      = define(lostMessages, "Resending all events", replay, catchUp)
	ResendNewest   = define(lostMessages, "Resending the newest events", pause, replay, unmarked)
	ReplayByResend = define(lostMessages, "Replaying by a resend", repair, pause, "purge_queue", replay, unmarked)
	TakeShardsBack = define(lostMessages, "After another deployment has read the shards",
		"#another-deployment-reads-our-shards", replay, "#what-a-replay-repeats", repair)

	RebuildTable = define("guides/read-models.md", "Rebuilding a table", drain, "DELETE FROM orders", replay, unmarked)

	RestoreBackup = define(failover, "Restoring a backup",
		unmarked, "pg_restore", replay, "#what-a-replay-repeats", "#replaying-by-a-resend", "#a-restored-producer")
	RestoreProducer = define(failover, "A restored producer", "UPDATE orders", "keys.md", unmarked)

	RecoverStaleEvents = define("operations/stale-events.md", "After a version reset",
		pause, "func versionAfterReset", "DELETE FROM processed_messages", "#replaying-by-a-rewind", unmarked)
)
