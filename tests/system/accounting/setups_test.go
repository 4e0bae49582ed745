package accounting_test

import (
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/tests/internal/manual"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
)

// setup is a service as a reader puts it together from the manual.
type setup struct {
	server     services.Name // the broker
	clients    clients
	protection protection
	store      excerpt
}

func (s setup) String() string {
	return fmt.Sprint(s.server, ",", s.clients.Name, ",", s.protection.Name)
}

func (s setup) excerpts() []excerpt {
	return slices.Concat([]excerpt{s.store, s.clients.excerpt}, s.protection.excerpts())
}

// recipeFiles are the files of examples/recipes whose functions the manual calls without printing them.
var recipeFiles = []string{"keys.go"}

var (
	allTables = excerpt{Name: "all tables", Page: "operations/databases.md", Marker: "pgxstore.OpenDB(", Then: "useStore(db, store)"}
	twoTables = allTables.Edited("two tables", manual.Replace(`Open\(ctx, db\)`, "Open(ctx, db, deduplicator.MinimalTables())"))
)

// clients is an excerpt that creates a publisher and a subscriber.
type clients struct {
	excerpt

	group         string // the consumer group, unless it is named like the topic
	groupSuffix   string // what a group that is named like the topic adds to that name
	isUnsharded   bool   // Each topic has one RabbitMQ queue, whose name ends with "_stock".
	existingQueue string // the type of the queue that the service had before it adopted this library, if any
	isUnchanged   bool   // These are Watermill's own constructors, with the limits that the manual lists.
}

func printedClients(name, page, marker string, edits ...manual.Edit) clients {
	const use = "check(err); useClients(publisher, subscriber)"
	return clients{excerpt: excerpt{Name: name, Page: page, Marker: marker, Edits: edits, Then: use}}
}

func (c clients) inGroup(group string) clients {
	c.group = group
	return c
}

// withPrefetch sets the prefetch of a watermill-amqp config.
func (c clients) withPrefetch(count int) clients {
	c.excerpt = c.Edited(fmt.Sprint(c.Name, "-prefetch-", count),
		manual.Replace(`publisher, err :=`, fmt.Sprintf("config.Consume.Qos.PrefetchCount = %d\n$0", count)))
	return c
}

// optionalShards matches the line of watermill.md that a service with a queue of its own leaves out.
const optionalShards = `config = amqpshard.WithConsistentHash.*`

const quorumType = `config.Queue.Arguments = map[string]any{"x-queue-type": "quorum"}`

var (
	byURL          = printedClients("url", "brokers/README.md", "broker.Open(", manual.Replace(`router.AddHandler.*|$`, ""))
	byURLWatermill = printedClients("url-watermill", "brokers/watermill.md", "WatermillClients: true")
	ownAMQP        = printedClients("amqpshard", "brokers/rabbitmq.md", "amqpshard.NewSubscriber(").inGroup("stock")
	ownKafka       = printedClients("kafkashard", "brokers/kafka.md", "kafkashard.NewSubscriber(")
	ownSQL         = printedClients("sqlshard", "brokers/sql.md", "sqlshard.NewSubscriber(")
	watermillAMQP  = printedClients("watermill-amqp", "brokers/watermill.md", "amqpshard.NewWatermillSubscriber(").inGroup("stock")
	watermillKafka = printedClients("watermill-kafka", "brokers/watermill.md", "kafkashard.NewWatermillSubscriber(")

	newQueue     = onQueue("new-queue", "", "")
	classicQueue = onQueue("classic-queue", "classic", "")
	quorumQueue  = onQueue("quorum-queue", "quorum", quorumType)
	noRequeue    = onQueue("no-requeue", "classic", "config.Consume.NoRequeueOnNack = true")

	unchangedAMQP = newQueue.unchanged("unchanged-amqp")
	// other.md requires this marshaler. The default one cannot read what a quorum queue redelivers.
	unchangedQuorum = onQueue("", "quorum", quorumType+"; config.Marshaler = amqpshard.Marshaler{}").unchanged("unchanged-quorum")
	// Several instances keep the order only with a single active consumer.
	unchangedSingle = onQueue("", "", `config.Queue.Arguments = map[string]any{"x-single-active-consumer": true}`).
			unchanged("unchanged-single")

	unchangedKafka = clients{isUnchanged: true, excerpt: watermillKafka.Edited("unchanged-kafka",
		manual.Replace(`kafkashard.NewWatermillSubscriber.*`, // It creates a topic only when asked to.
			"kafka.NewSubscriber(subscriberConfig, logger); check(err); err = subscriber.SubscribeInitialize(job.Topic)"),
		manual.Replace(`ReplicationFactor: -1`, // other.md requires a retention for the poison topic.
			`$0, ConfigEntries: map[string]*string{"retention.ms": new("-1")}`))}

	firstClients = clients{groupSuffix: "-readers", excerpt: excerpt{
		Name: "first-clients", Page: "start/getting-started.md", Marker: "package main", Part: `(?s)func connect.*?\n}`,
		Edits: []manual.Edit{manual.Replace(`\btopic\b`, "job.Topic")}, Then: "useClients(connect(job.BrokerURL, logger))",
	}}
	readmeClients = clients{excerpt: excerpt{
		Name: "readme-clients", Page: "../examples/readme/main.go", Part: `(?s)func connect.*?\n}`,
		Edits: []manual.Edit{manual.Replace(`func connect`, "open := func"), manual.Replace(`"stock"`, "job.Topic")},
		Then:  "useClients(open(job.Topic))",
	}}
)

// onQueue returns the clients of a service that keeps its one queue, and watermill-amqp's default prefetch.
func onQueue(name, existing, setting string) clients {
	setting += "\nconfig.Consume.Qos.PrefetchCount = 1"
	return clients{excerpt: watermillAMQP.Edited(name, manual.Replace(optionalShards, setting)), isUnsharded: true, existingQueue: existing}
}

// unchanged gives the same config to watermill-amqp's own constructors, with the confirms that other.md requires of them.
func (c clients) unchanged(name string) clients {
	c.excerpt = c.Edited(name, manual.Replace(`amqpshard.NewWatermill(\w+)\((\w+),.*`, "amqp.New$1($2, logger)"),
		manual.Replace(`publisher, err :=`, "config.Publish.ConfirmDelivery = true\n$0"))
	c.isUnchanged = true
	return c
}

// protection is an excerpt that adds this library to a router.
type protection struct {
	excerpt
	rule rule

	isPlain      bool     // Failed messages go to the poison queue, instead of being held.
	isWatermills bool     // Watermill's Retry and PoisonQueue send them there.
	isConcurrent bool     // NewPartitioning has the option Concurrency.
	hasProducer  bool     // The producer runs the excerpt too.
	after        *excerpt // what the reader has copied before it
}

func (p protection) excerpts() []excerpt {
	if p.after != nil {
		return []excerpt{*p.after, p.excerpt}
	}
	return []excerpt{p.excerpt}
}

func printedPlugin(name, page, marker string, rule rule, edits ...manual.Edit) protection {
	return protection{excerpt: excerpt{Name: name, Page: page, Marker: marker, Edits: edits}, rule: rule}
}

// examplePlugin is a part of a file in the folder examples.
func examplePlugin(name, file, part string, rule rule, edits ...manual.Edit) protection {
	return protection{excerpt: excerpt{Name: name, Page: "../examples/" + file, Part: part, Edits: edits}, rule: rule}
}

// ownHandler gives the printed handler the name that the service uses.
var ownHandler = []manual.Edit{manual.Replace(`"(\w+-)?status"`, `"stock"`)}

var (
	plain = protection{
		excerpt: excerpt{Name: "plain", Page: "guides/middlewares.md", Marker: "NewFailureHandling(", Edits: ownHandler},
		rule:    rejectStale, isPlain: true, isConcurrent: true,
	}
	serial = protection{
		excerpt: plain.Edited("serial", manual.Replace(`, middleware.Concurrency\(\d+\)`, "")), rule: rejectStale, isPlain: true,
	}
	joined = protection{
		excerpt: plain.Edited("joindb"), rule: rejectStale, isPlain: true, isConcurrent: true,
		after: &excerpt{
			Name: "handle", Page: "guides/transactions.md", Marker: "JoinDB(", Part: `db := middleware.JoinDB\(pool\)`,
			Edits: []manual.Edit{manual.Replace(`pool`, "db")}, Then: "joinedDB = db",
		},
	}

	plugin = printedPlugin("plugin", pluginSetupPage, "middleware.RejectStale(", rejectStale)
	readme = protection{rule: rejectStale, isPlain: true, isConcurrent: true, excerpt: excerpt{
		Name: "readme", Page: "../README.md", Marker: "NewFailureHandling(", Part: `(?s)store :=.*?NewStaleRejection[^\n]*`, Edits: ownHandler,
	}}

	gettingStarted = protection{rule: rejectStale, isPlain: true, isConcurrent: true, excerpt: excerpt{
		Name: "getting-started", Page: "start/getting-started.md", Marker: "package main",
		Part:  `(?s)router.AddMiddleware.*?NewStaleRejection[^\n]*`,
		Edits: append([]manual.Edit{manual.Replace(`\btopic\b`, "job.Topic"), manual.Replace(`\.poison`, poisonSuffix)}, ownHandler...),
	}}
	onlyPoisonQueue = watermillStack.Edited("poison-queue", manual.Replace(`router.AddMiddleware\((partitioning.*)\)`, "_ = []any{$1}"))
)

const manyHandlersPage = "guides/many-handlers.md"

var (
	anyType = manual.Replace(`onlyTypes.*`, "") // tests/broker/manyhandlers runs that middleware.

	manyHandlers = printedPlain("many-handlers", manyHandlersPage, "MessageType:", anyOrder, anyType,
		manual.Replace(`(?s).*router.AddMiddleware`, "router.AddMiddleware"), manual.Replace(`messageID`, "key"),
		manual.Replace(`\*prefix.*poison"`, `"orders.stock.poison"`))
)

const (
	metricsPage     = "operations/running.md"
	pluginSetupPage = "plugin/setup.md"
	retriesPage     = "plugin/running.md"
	throughputPage  = "plugin/throughput.md"
)

// watermillStack is the set-up with Watermill's Retry and PoisonQueue.
var watermillStack = protection{rule: rejectStale, isPlain: true, isWatermills: true, excerpt: excerpt{
	Name: "watermill-stack", Page: recipes + "watermillretry.go", Part: `(?s)func addRetry.*`,
	Edits: []manual.Edit{
		manual.Replace(`(?s)func addRetry.*?error {(.*?)return nil\n}`, "$1"), // its body
		manual.Replace(`partitioning, deduplication`, "$0, must(middleware.NewStaleRejection(store, order, version))"),
	},
}}

var (
	observedPlain = plain.observed(manual.Replace(`NewFailureHandling\(.*poison"`, "$0, metrics"))
	observedStack = watermillStack.observed()
)

// observed gives the option for metrics to the deduplication.
func (p protection) observed(edits ...manual.Edit) protection {
	p.excerpt = p.Edited(p.Name+"-observed", append(edits, manual.Replace(`NewDeduplication\(store, \w+`, "$0, metrics"))...)
	p.after = &excerpt{Name: "metrics", Page: metricsPage, Marker: "telemetry.Report(", Edits: []manual.Edit{
		manual.Replace(`(?s)router.AddMiddleware.*?\n\)`, "metrics = report"),
		manual.Replace(`":2112"`, "job.MetricsAddress"),
	}}
	return p
}

// variants are the protections that differ from plain or plugin in their options.
var variants = []protection{
	readme,
	examplePlugin("debezium", "recipes/keys.go", `key, row :=(.*\n){3}`, keepOrder),
	printedPlugin("keep-order", "../middleware/doc.go", "middleware.KeepOrder(", keepOrder),
	examplePlugin("sequence", "recipes/ordering.go", `order, number :=(.*\n){2}`, sequence),
	linkedPlain("read-model", "readmodel.go", `(?s)const name.*\n\t}\)`,
		manual.Replace(`deposits\.balances`, "orders.stock"),
		manual.Replace(`os.Getenv\("\w+"\)`, strconv.Quote(time.Now().UTC().Format(time.DateOnly)))),
	printedPlugin("retry-policy", retriesPage, "middleware.Retry(", keepOrder),
	printedPlugin("breaker-key", retriesPage, "middleware.BreakerKey(", keepOrder),
	printedPlugin("concurrency", throughputPage, "middleware.Concurrency(", keepOrder),
	examplePlugin("batch", "batch/main.go", `(?s)router.AddPlugin.*\n\treturn err\n}`, anyOrder,
		manual.Replace(`(?s)if err := router.Run.*?\n}`, "")), // the end of main
	{rule: keepOrder, excerpt: excerpt{
		Name: "per-handler", Page: pluginSetupPage, Marker: "middleware.ExceptHandlers(",
		Then: `router.AddConsumerHandler("metrics", job.Topic+".metrics", subscriber, handle)`,
	}},
	{rule: anyOrder, isPlain: true, isWatermills: true, after: &onlyPoisonQueue, excerpt: excerpt{
		Name: "stack-outbox", Page: "guides/middlewares.md", Marker: "middleware.Outbox(",
		Part: `(?s).*middleware.Outbox\(outbox\)+(.*outbox.Plugin\))?`, Then: "router.AddMiddleware(deduplication)",
	}},
	{
		rule: rejectStale, isPlain: true, isConcurrent: true,
		after: &excerpt{Name: "outbox", Page: "guides/middlewares.md", Marker: "middleware.Outbox(", Then: "withOutbox = deduplication"},
		excerpt: plain.Edited("plain-outbox",
			manual.Replace(`eventID :=.*`, ""), manual.Replace(`must\(middleware.NewDeduplication.*`, "withOutbox,")),
	},
	{rule: rejectStale, excerpt: pluginWith("groups", "Groups(50)")},
	{rule: rejectStale, excerpt: pluginWith("chained", "ChainTransactions()")},
	manyHandlers,
	{rule: rejectStale, isPlain: true, after: &manyHandlers.excerpt, excerpt: excerpt{
		Name: "whole-state-types", Page: manyHandlersPage, Marker: "wholeStateTypes", Edits: []manual.Edit{
			manual.Replace(`ordersHandler`, `"stock"`),
			manual.Replace(`slices.Contains\(wholeStateTypes.*\)`, `msg.Metadata.Get("name") == "StatusChanged"`),
		},
	}},
	printedPlugin("waiting", manyHandlersPage, "middleware.Deduplicate(", anyOrder, anyType,
		manual.Replace(`"warehouse-shipments"`, `"stock"`), manual.Replace(`messageID`, "key"),
		manual.Replace(`poisonTopic`, `"orders.stock.poison"`)),
}

// sharedVariants are printed with the plain middlewares, and must work with the plugin too.
var sharedVariants = []protection{
	{rule: anyOrder, isPlain: true, excerpt: excerpt{
		Name: "cloudevents", Page: "../examples/recipes/keys.go", Part: `(?s)router.AddMiddleware\(\n.*?\n\t\)`,
	}},
	printedPlain("in-transaction", "guides/tenants.md", "InTransaction(", anyOrder,
		manual.Replace(`poisonTopic`, `"orders.stock.poison"`),
		manual.Replace(`entity :=.*`, "$0; _ = entity")), // The plugin's variant has no partitioning, which uses it.
	linkedPlain("two-stores", "stores.go", `(?s)store, err1 :=.*?\n\t\)`),
	printedPlain("telemetry", metricsPage, "telemetry.Report(", anyOrder, manual.Replace(":2112", "127.0.0.1:0")),
	printedPlain("shared-tx", "start/adopting.md", "InTransaction(", anyOrder),
	{rule: anyOrder, isPlain: true, hasProducer: true, excerpt: excerpt{
		Name: "numbered", Page: "../ordering/producer/doc.go", Marker: "RejectReplayed(",
		Then: "publisher = numbered",
	}},
}

func printedPlain(name, page, marker string, rule rule, edits ...manual.Edit) protection {
	return protection{excerpt: excerpt{Name: name, Page: page, Marker: marker, Edits: edits}, rule: rule, isPlain: true}
}

// recipes is the folder of the samples to which the manual only links.
const recipes = "../examples/recipes/"

// linkedPlain is a part of such a sample, which has no stale rejection.
func linkedPlain(name, file, part string, edits ...manual.Edit) protection {
	return protection{excerpt: excerpt{Name: name, Page: recipes + file, Part: part, Edits: edits}, rule: anyOrder, isPlain: true}
}

// onPlugin gives the arguments of the printed middlewares to the plugin instead.
func (p protection) onPlugin() protection {
	p.Name, p.isPlain = p.Name+"-plugin", false
	p.excerpt = p.Edited(p.Name,
		manual.Replace(`AddMiddleware\(\s+must\(middleware.NewFailureHandling.*(\s+(watermillmw.Timeout|must\(middleware.NewPartitioning).*)*`,
			"AddPlugin("),
		manual.Replace(`must\(middleware.NewDeduplication(.*)\)\),`, "middleware.Deduplicate$1, middleware.AnyOrder()),"))
	return p
}

// pluginWith adds an option that the manual names only in its text.
func pluginWith(name, option string) excerpt {
	return plugin.Edited(name, manual.Replace(`store, key,`, "store, key, middleware."+option+","))
}

// quickSetups has each broker, and each kind of client, queue and protection.
func quickSetups() []setup {
	return []setup{
		{services.AMQP4, unchangedQuorum, plain, allTables},
		{services.AMQP4, quorumQueue, plugin, allTables},
		{services.AMQP, noRequeue, watermillStack, allTables},
		{services.Kafka, byURL, watermillStack, allTables},
	}
}

// allSetups has all clients on each of their brokers under each kind of protection, and each variant on one of them.
func allSetups() []setup {
	all := []setup{ // Watermill's stack can lose messages there.
		{services.AMQP4, unchangedQuorum, plain, allTables}, {services.AMQP4, unchangedQuorum, serial, allTables},
	}
	for _, kind := range []clients{newQueue, classicQueue, quorumQueue} { // as printed, but for the shards
		all = append(all, setup{services.AMQP4, kind.withPrefetch(100), plain, allTables})
	}
	add := func(server services.Name, kind clients) {
		for _, protection := range []protection{plain, serial, watermillStack, plugin} {
			all = append(all, setup{server, kind, protection, allTables})
		}
	}
	add(services.Postgres, ownSQL)
	all = append(all, setup{services.Kafka, byURL, joined, allTables})
	servers := []services.Name{services.AMQP, services.AMQP4, services.Kafka}
	for _, server := range servers {
		kinds := []clients{ownAMQP, watermillAMQP, newQueue, classicQueue, quorumQueue, noRequeue, unchangedAMQP}
		if server == services.Kafka {
			kinds = []clients{ownKafka, watermillKafka, unchangedKafka}
		}
		for _, kind := range append(kinds, byURL, byURLWatermill) {
			add(server, kind)
		}
		all = append(all, setup{server, firstClients, gettingStarted, allTables}, setup{server, readmeClients, readme, allTables})
	}
	protections := slices.Concat(variants, sharedVariants)
	for _, variant := range sharedVariants {
		protections = append(protections, variant.onPlugin())
	}
	for i, variant := range protections {
		all = append(all, setup{servers[i%len(servers)], []clients{byURL, byURLWatermill}[i%2], variant, allTables})
	}
	return all
}
