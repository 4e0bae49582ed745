package kafka_test

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ThreeDotsLabs/watermill/message"
	routing "github.com/ThreeDotsLabs/watermill/message/router/middleware"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/brokers"
)

// moment is when a fault begins.
type moment string

const (
	atStart     moment = "at the start"
	running     moment = "running"
	inRebalance moment = "in a rebalance"

	// The client's connections end as the fault begins, so that it repeats requests whose results it has cached.
	afterCut moment = "after a cut"

	// The broker stores a batch without confirming it, so that the fault meets the client's repetition.
	afterTimeout moment = "after a timeout"
)

// scope is what a refusal applies to.
type scope string

const (
	ofRequest    scope = "request"
	ofTopic      scope = "topic"
	ofPartitions scope = "some partitions"
)

// refusals is a row of the sweep: the broker responds to one kind of request with an error. The row has a cell for each
// of its clients, moments and errors.
type refusals struct {
	clients []clientKind
	request kmsg.Key
	scope   scope
	moments []moment
	errs    []*kerr.Error
}

var (
	always    = list(atStart, running, inRebalance)
	onJoining = list(atStart, inRebalance)
	asMember  = list(running, inRebalance)
)

var refusalsToSubscribers = []refusals{
	{bothClients, kmsg.Metadata, ofTopic, always, list(kerr.UnknownTopicOrPartition, kerr.LeaderNotAvailable, kerr.TopicAuthorizationFailed)},
	{bothClients, kmsg.Metadata, ofPartitions, always, list(kerr.LeaderNotAvailable)},
	{bothClients, kmsg.FindCoordinator, ofRequest, list(atStart), list(kerr.CoordinatorNotAvailable, kerr.GroupAuthorizationFailed)},
	{bothClients, kmsg.JoinGroup, ofRequest, onJoining, list(kerr.NotCoordinator, kerr.UnknownMemberID, kerr.GroupMaxSizeReached)},
	{bothClients, kmsg.SyncGroup, ofRequest, onJoining, list(kerr.NotCoordinator, kerr.IllegalGeneration, kerr.UnknownServerError)},
	{bothClients, kmsg.Heartbeat, ofRequest, asMember, list(kerr.NotCoordinator, kerr.UnknownMemberID, kerr.GroupAuthorizationFailed)},
	{bothClients, kmsg.OffsetFetch, ofRequest, onJoining, list(kerr.CoordinatorLoadInProgress, kerr.GroupAuthorizationFailed)},
	{bothClients, kmsg.OffsetFetch, ofTopic, onJoining, list(kerr.TopicAuthorizationFailed, kerr.UnknownTopicID, kerr.UnknownTopicOrPartition)},
	{bothClients, kmsg.OffsetFetch, ofPartitions, onJoining, list(kerr.UnstableOffsetCommit)},
	{bothClients, kmsg.OffsetFetch, ofPartitions, list(atStart), list(kerr.UnknownServerError)},
	{bothClients, kmsg.ListOffsets, ofTopic, onJoining, list(kerr.UnknownTopicOrPartition, kerr.TopicAuthorizationFailed)},
	{bothClients, kmsg.ListOffsets, ofPartitions, onJoining, list(kerr.NotLeaderForPartition, kerr.OffsetNotAvailable, kerr.KafkaStorageError)},
	{bothClients, kmsg.Fetch, ofTopic, always, list(kerr.UnknownTopicID, kerr.TopicAuthorizationFailed)},
	{bothClients, kmsg.Fetch, ofPartitions, always, list(kerr.NotLeaderForPartition, kerr.OffsetOutOfRange, kerr.CorruptMessage, kerr.UnknownServerError)},
	{bothClients, kmsg.OffsetCommit, ofTopic, asMember, list(kerr.NotCoordinator, kerr.IllegalGeneration, kerr.TopicAuthorizationFailed)},
}

var refusalsToPublishers = []refusals{
	{allPublishers, kmsg.Metadata, ofTopic, list(atStart, afterCut), list(kerr.UnknownTopicOrPartition, kerr.LeaderNotAvailable, kerr.TopicAuthorizationFailed)},
	// Sarama asks for its id in its constructor, which then fails and leaks a client that nobody can close.
	{list(franz, transactional, transactionalOn3), kmsg.InitProducerID, ofRequest, list(atStart), list(kerr.CoordinatorLoadInProgress, kerr.ClusterAuthorizationFailed)},
	{allPublishers, kmsg.Produce, ofTopic, list(atStart, running), list(kerr.RequestTimedOut, kerr.NotEnoughReplicasAfterAppend, kerr.MessageTooLarge)},
	{allPublishers, kmsg.Produce, ofTopic, list(running, afterTimeout), list(kerr.NotLeaderForPartition, kerr.NotEnoughReplicas, kerr.KafkaStorageError)},
	{allPublishers, kmsg.Produce, ofTopic, list(running, afterTimeout), list(kerr.UnknownTopicOrPartition, kerr.UnknownTopicID, kerr.TopicAuthorizationFailed, kerr.UnknownServerError)},
	{allPublishers, kmsg.Produce, ofPartitions, list(running), list(kerr.UnknownTopicID, kerr.OutOfOrderSequenceNumber, kerr.UnknownProducerID)},

	{transactions, kmsg.FindCoordinator, ofRequest, list(atStart), list(kerr.CoordinatorNotAvailable, kerr.TransactionalIDAuthorizationFailed)},
	{transactions, kmsg.InitProducerID, ofRequest, list(atStart), list(kerr.NotCoordinator, kerr.ConcurrentTransactions, kerr.TransactionalIDAuthorizationFailed)},
	{list(transactionalOn3), kmsg.AddPartitionsToTxn, ofTopic, list(running), list(kerr.NotCoordinator, kerr.ConcurrentTransactions, kerr.InvalidProducerIDMapping)},
	{list(transactionalOn3), kmsg.AddPartitionsToTxn, ofTopic, list(running), list(kerr.UnknownTopicOrPartition, kerr.TopicAuthorizationFailed, kerr.TransactionalIDAuthorizationFailed)},
	{transactions, kmsg.Produce, ofTopic, list(running), list(kerr.ConcurrentTransactions, kerr.InvalidTxnState, kerr.InvalidProducerIDMapping, kerr.TransactionAbortable)},
	{transactions, kmsg.EndTxn, ofRequest, list(running), list(kerr.NotCoordinator, kerr.ConcurrentTransactions, kerr.RequestTimedOut, kerr.UnknownServerError)},
	{transactions, kmsg.EndTxn, ofRequest, list(running), list(kerr.InvalidTxnState, kerr.InvalidProducerIDMapping, kerr.TransactionAbortable, kerr.TransactionalIDAuthorizationFailed)},
	{list(transactional), kmsg.EndTxn, ofRequest, list(running), list(kerr.ProducerFenced)},
}

// permission is a row of the table in docs/brokers/kafka.md#permissions.
type permission struct {
	operation kmsg.ACLOperation
	resource  kmsg.ACLResourceType
	name      string

	clients []clientKind
	moments []moment
	usedBy  kmsg.Key // the request that needs it, if the clients can work without it
}

// isRequired stands in permission.usedBy for a permission without which Publish, Subscribe or Ready fails.
const isRequired kmsg.Key = -1

var permissions = []permission{
	{kmsg.ACLOperationWrite, kmsg.ACLResourceTypeTopic, siteTopic, allPublishers, list(atStart, running), isRequired},
	{kmsg.ACLOperationWrite, kmsg.ACLResourceTypeTransactionalId, siteTransID, transactions, list(atStart, running), isRequired},
	{kmsg.ACLOperationRead, kmsg.ACLResourceTypeTopic, siteTopic, bothClients, always, isRequired},
	{kmsg.ACLOperationRead, kmsg.ACLResourceTypeGroup, siteGroup, bothClients, always, isRequired},
	{kmsg.ACLOperationWrite, kmsg.ACLResourceTypeTopic, sitePoison, allPublishers, list(atStart, running), isRequired},
	{kmsg.ACLOperationDescribe, kmsg.ACLResourceTypeGroup, siteGroup + ".poisoned", bothClients, list(atStart), kmsg.FindCoordinator},
	{kmsg.ACLOperationDescribeConfigs, kmsg.ACLResourceTypeTopic, sitePoison, bothClients, list(atStart), kmsg.DescribeConfigs},
	{kmsg.ACLOperationDescribeConfigs, kmsg.ACLResourceTypeTopic, siteTopic, list(franz), list(atStart), kmsg.DescribeConfigs},
	{kmsg.ACLOperationCreate, kmsg.ACLResourceTypeTopic, siteTopic, bothClients, list(atStart), isRequired},
}

var linkFaults = []struct {
	name    string
	clients []clientKind
	strike  func(sweptSite)
}{
	{"subscriber, slow link with a backlog", bothClients, sweptSite.readOverSlowLink},
	{"subscriber, link freezes while idle", bothClients, sweptSite.freezeIdleSubscriber},
	{"subscriber, link freezes in mid-response", bothClients, sweptSite.freezeFetch},
	{"subscriber, proxy accepts and closes", bothClients, sweptSite.readBehindClosingProxy},
	{"publisher, proxy accepts and closes briefly", allPublishers, func(s sweptSite) { s.publishThrough(s.acceptAndClose, running) }},
	{"publisher, proxy accepts and closes", allPublishers, func(s sweptSite) { s.publishUntilItFails(s.acceptAndClose) }},
	{"publisher, slow link with a large call", allPublishers, sweptSite.publishOverSlowLink},
	{"publisher, link freezes in mid-write", allPublishers, sweptSite.freezeProduce},
	{"publisher, link freezes at the commit", transactions, sweptSite.freezeCommit},
	{"both, closed on a frozen link", list(franz, onSarama, transactional), sweptSite.closeOnFrozenLink},
}

// statedLimits has the cells for which the manual withdraws a promise.
var statedLimits = map[string]brokers.Limit{
	"subscriber, OffsetFetch, some partitions, UNKNOWN_SERVER_ERROR, at the start, franz-go": {Promise: brokers.ReadingResumes, Link: "kafkashard.Subscriber"},
	"publisher, Produce, topic, TOPIC_AUTHORIZATION_FAILED, after a timeout, franz-go":       {Promise: brokers.RefusedIsNotStored, Link: "kafkashard.Publisher"},
	"publisher, Produce, topic, TOPIC_AUTHORIZATION_FAILED, after a timeout, sarama":         {Promise: brokers.RefusedIsNotStored, Link: "kafkashard.Publisher"},
	"publisher, EndTxn, request, PRODUCER_FENCED, running, transactional":                    {Promise: brokers.PublishingResumes, Link: "docs/operations/troubleshooting.md#kafka"},
}

// shortForm has the beginnings of the names of the cells that the short form runs.
var shortForm = []string{
	"subscriber, OffsetFetch, topic, TOPIC_AUTHORIZATION_FAILED, ",
	"subscriber, Fetch, topic, UNKNOWN_TOPIC_ID, running, ",
	"subscriber, Heartbeat, request, UNKNOWN_MEMBER_ID, running, ",
	"subscriber, slow link with a backlog, ",
	"publisher, Produce, topic, UNKNOWN_TOPIC_OR_PARTITION, after a timeout, ",
	"publisher, Produce, topic, UNKNOWN_SERVER_ERROR, after a timeout, ",
	"publisher, EndTxn, request, UNKNOWN_SERVER_ERROR, ",
	"publisher, link freezes in mid-write, franz-go",
	"permission, READ, TOPIC, orders, running, ",
	"permission, WRITE, TRANSACTIONAL_ID, stock-1, running, ",
}

func TestBrokerSweep(t *testing.T) {
	t.Parallel()
	var cells []brokers.Cell
	add := func(name string, kind clientKind, strike func(*brokers.Trial)) {
		name += ", " + string(kind)
		isShort := slices.ContainsFunc(shortForm, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
		cell := brokers.Cell{Name: name, IsShort: isShort, Limit: statedLimits[name], Strike: strike}
		if cell.Limit.Promise != "" { // It may wait for the whole limit, so it starts first.
			cells = slices.Insert(cells, 0, cell)
		} else {
			cells = append(cells, cell)
		}
	}
	for _, row := range linkFaults {
		for _, kind := range row.clients {
			add(row.name, kind, func(t *brokers.Trial) { row.strike(newSweptSite(t, kind)) })
		}
	}
	for _, kind := range bothClients {
		add("subscriber, new logins fail", kind, func(t *brokers.Trial) { newSecuredSite(t, kind, siteTopic).readWithoutLogin() })
	}
	for _, kind := range allPublishers {
		add("publisher, new logins fail", kind, func(t *brokers.Trial) { newSecuredSite(t, kind, siteTopic).publishWithoutLogin() })
	}
	for _, row := range permissions {
		for _, kind := range row.clients {
			for _, when := range row.moments {
				name := fmt.Sprintf("permission, %s, %s, %s, %s", row.operation, row.resource, row.name, when)
				add(name, kind, func(t *brokers.Trial) { withdraw(t, kind, row, when) })
			}
		}
	}
	addRefusals := func(role string, rows []refusals, strike func(sweptSite, fault, moment)) {
		for _, row := range rows {
			for _, err := range row.errs {
				for _, when := range row.moments {
					for _, kind := range row.clients {
						name := fmt.Sprintf("%s, %s, %s, %s, %s", role, row.request.Name(), row.scope, err.Message, when)
						add(name, kind, func(t *brokers.Trial) {
							s := newSweptSite(t, kind)
							strike(s, s.refuse(row.request, row.scope, err), when)
						})
					}
				}
			}
		}
	}
	addRefusals("subscriber", refusalsToSubscribers, sweptSite.readThrough)
	addRefusals("publisher", refusalsToPublishers, sweptSite.publishThrough)

	for name := range statedLimits {
		require.True(t, slices.ContainsFunc(cells, func(c brokers.Cell) bool { return c.Name == name }), "no cell is %q", name)
	}
	for _, prefix := range shortForm {
		isUsed := slices.ContainsFunc(cells, func(c brokers.Cell) bool { return strings.HasPrefix(c.Name, prefix) })
		require.True(t, isUsed, "no cell begins with %q", prefix)
	}
	t.Logf("the long form has %d cells", len(cells))
	brokers.Sweep(t, 64, cells)
}

// faultLasts is how long a fault of the sweep goes on after it has first struck.
const faultLasts = 6 * time.Second

// fault begins a fault, and returns functions that report whether it has struck, and that end it.
type fault func() (hasStruck func() bool, end func())

// during runs work while a fault is in force, and returns after both. The channel is closed when the fault has ended.
func during(t *testing.T, begin fault, work func(over <-chan struct{})) {
	hasStruck, end := begin()
	over := make(chan struct{})
	var ending sync.WaitGroup
	defer ending.Wait()
	ending.Go(func() {
		defer close(over)
		defer end()
		for limit := time.Now().Add(wait.Limit()); !hasStruck(); time.Sleep(100 * time.Millisecond) {
			if time.Now().After(limit) {
				t.Error("the fault has not struck")
				return
			}
		}
		time.Sleep(faultLasts)
	})
	work(over)
}

// repeat calls work once a second until over is closed.
func repeat(over <-chan struct{}, work func()) {
	for {
		work()
		select {
		case <-over:
			return
		case <-time.After(time.Second):
		}
	}
}

// sweptSite is the site of one cell.
type sweptSite struct {
	*site
	trial *brokers.Trial
	kind  clientKind
}

func newSweptSite(t *brokers.Trial, kind clientKind) sweptSite {
	s := sweptSite{newSite(t.T, t.Logger), t, kind}
	t.Stored = s.stored
	return s
}

// newSecuredSite returns a site with those topics, whose users log in and have all the documented permissions.
func newSecuredSite(t *brokers.Trial, kind clientKind, topics ...string) sweptSite {
	secured := &site{T: t.T, logger: t.Logger, isSecured: true}
	s := sweptSite{secured.start(kfake.SeedTopics(sitePartitions, topics...)), t, kind}
	t.Stored = s.stored
	for _, p := range permissions {
		s.grant(p)
	}
	return s
}

func (s sweptSite) refuse(request kmsg.Key, scope scope, err *kerr.Error) fault {
	refusal := kfake.Fault{Keys: list(request), Err: err, Count: -1}
	if scope != ofRequest {
		refusal.Topic = siteTopic
	}
	if scope == ofPartitions {
		refusal.Partitions = list[int32](0, 1, 2, 3, 4) // These are more than half, so one of them moves in a rebalance.
	}
	return func() (func() bool, func()) {
		handle := s.cluster.Fault(refusal)
		return func() bool { return handle.Hits() > 0 }, handle.Remove
	}
}

// backlog stores that many records of that size in each partition, which a subscriber must deliver.
func (s sweptSite) backlog(each, size int) { s.trial.Expect(s.fill(siteTopic, each, size)...) }

// reader returns a subscriber that reads the topic.
func (s sweptSite) reader() brokers.Subscriber {
	subscriber := s.newSubscriber(s.kind)
	require.NoError(s, s.trial.Read(subscriber, siteTopic))
	return subscriber
}

// shareWithAnother adds a second member to the group. It returns a function that stops it, and so causes a rebalance.
func (s sweptSite) shareWithAnother() (leave func()) {
	other := s.reader()
	awaitShares(s.T, s.cluster, sitePartitions/2, sitePartitions/2)
	return func() { s.trial.Stop(other) }
}

func (s sweptSite) readThrough(fault fault, when moment) {
	s.backlog(1, 10)
	defer s.backlog(1, 10)
	if when == atStart {
		subscriber := s.newSubscriber(s.kind)
		during(s.T, fault, func(<-chan struct{}) {
			// A service fails to start while Subscribe returns an error, and is restarted.
			wait.Until(s, "Subscribe to succeed", func() bool { return s.trial.Read(subscriber, siteTopic) == nil })
		})
		return
	}
	s.reader()
	s.trial.AwaitDelivery()
	leave := func() {}
	if when == inRebalance {
		leave = s.shareWithAnother()
	}
	during(s.T, fault, func(over <-chan struct{}) {
		leave()
		repeat(over, func() { s.backlog(1, 10) })
	})
}

// publishAtOnce makes concurrent calls, each with two events of its own entity.
func (s sweptSite) publishAtOnce(publisher message.Publisher) error {
	errs := make([]error, 4)
	var calls sync.WaitGroup
	for caller := range errs {
		calls.Go(func() { errs[caller] = s.trial.Publish(publisher, siteTopic, series(strconv.Itoa(caller), 2)...) })
	}
	calls.Wait()
	return errors.Join(errs...)
}

// writer returns a publisher that has published to the topic.
func (s sweptSite) writer() message.Publisher {
	publisher := s.newPublisher(s.kind)
	require.NoError(s, s.publishAtOnce(publisher), "it fails without a fault")
	return publisher
}

func (s sweptSite) publishThrough(fault fault, when moment) {
	var publisher message.Publisher
	if when != atStart {
		publisher = s.writer()
	}
	if when == afterTimeout {
		timeout := s.cluster.Fault(kfake.Fault{Keys: list(kmsg.Produce), Err: kerr.RequestTimedOut})
		defer func() { assert.Positive(s, timeout.Hits(), "no request has timed out") }()
	}
	during(s.T, fault, func(over <-chan struct{}) {
		if when == atStart {
			publisher = s.newPublisher(s.kind)
		}
		if when == afterCut {
			s.network.CutWhenConnected(s)
		}
		repeat(over, func() { _ = s.publishAtOnce(publisher) })
	})
	// A broker can mistake a batch for an earlier one only if both have the same size.
	_ = s.publishAtOnce(publisher)
}

// withdraw runs a service that has all the documented permissions, and lacks one of them for a while.
func withdraw(t *brokers.Trial, kind clientKind, lacking permission, when moment) {
	topics := list(sitePoison, siteTopic)
	if lacking.operation == kmsg.ACLOperationCreate {
		topics = topics[:1]
	}
	s := newSecuredSite(t, kind, topics...)
	publisher, subscriber := s.newPublisher(kind), s.newSubscriber(kind)
	prefetch.SubscriptionsOf(subscriber).CountDeadLetters(sitePoison, t.Logger)
	unsubscribed := errors.New("not subscribed yet")
	work := func() error {
		unpoisoned := s.poison(publisher) // This comes first, so that the subscriber's first count finds a dead letter.
		if unsubscribed != nil {
			unsubscribed = t.Read(subscriber, siteTopic)
		}
		return errors.Join(unsubscribed, unpoisoned, s.publishAtOnce(publisher), subscriber.Ready(t.Context()))
	}
	awaitHealth := func() { wait.Until(t, "the service to work", func() bool { return work() == nil }) }
	leave := func() {}
	if when != atStart {
		awaitHealth()
		t.AwaitDelivery()
	}
	if when == inRebalance {
		leave = s.shareWithAnother()
	}
	var isNoticed atomic.Bool
	during(t.T, func() (hasStruck func() bool, end func()) {
		s.revoke(lacking)
		hasStruck = isNoticed.Load
		if lacking.usedBy != isRequired {
			hasStruck = s.observe(lacking).Load
		}
		return hasStruck, func() { s.grant(lacking) }
	}, func(over <-chan struct{}) {
		leave()
		repeat(over, func() {
			if namesPermission.MatchString(fmt.Sprint(work())) {
				isNoticed.Store(true)
			}
		})
	})
	awaitHealth()
}

var namesPermission = regexp.MustCompile(`AUTHORIZATION_FAILED|not authorized`)

// observe returns a flag that a request for an optional permission's resource sets.
func (s sweptSite) observe(p permission) *atomic.Bool {
	var isUsed atomic.Bool
	s.cluster.ControlKey(p.usedBy.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
		if bytes.Contains(request.AppendTo(nil), []byte(p.name)) {
			isUsed.Store(true)
		}
		return nil, nil, false
	})
	return &isUsed
}

// poison publishes a dead letter.
func (s sweptSite) poison(publisher message.Publisher) error {
	letter := event("0", "")
	letter.Metadata.Set(routing.ReasonForPoisonedKey, "invalid")
	letter.Metadata.Set(routing.PoisonedTopicKey, siteTopic)
	return publisher.Publish(sitePoison, letter)
}

// grant gives both users a permission. But only the writer may write to siteTopic, because that would let the reader
// describe it without the permission to read.
func (s sweptSite) grant(p permission) {
	users := list(siteWriter, siteReader)
	if p.name == siteTopic && p.operation == kmsg.ACLOperationWrite {
		users = users[:1]
	}
	var request kmsg.CreateACLsRequest
	for _, user := range users {
		request.Creations = append(request.Creations, kmsg.CreateACLsRequestCreation{
			ResourceType: p.resource, ResourceName: p.name, ResourcePatternType: kmsg.ACLResourcePatternTypeLiteral,
			Principal: "User:" + user, Host: "*", Operation: p.operation, PermissionType: kmsg.ACLPermissionTypeAllow,
		})
	}
	response, err := request.RequestWith(s.Context(), s.admin)
	if assert.NoError(s, err) {
		assert.NoError(s, kerr.ErrorForCode(response.Results[0].ErrorCode))
	}
}

func (s sweptSite) revoke(p permission) {
	request := kmsg.DeleteACLsRequest{Filters: list(kmsg.DeleteACLsRequestFilter{
		ResourceType: p.resource, ResourceName: &p.name, ResourcePatternType: kmsg.ACLResourcePatternTypeLiteral,
		Operation: p.operation, PermissionType: kmsg.ACLPermissionTypeAllow,
	})}
	response, err := request.RequestWith(s.Context(), s.admin)
	require.NoError(s, err)
	require.NotEmpty(s, response.Results[0].MatchingACLs)
}

// readOverSlowLink has a backlog that fits into one fetch, and takes 7 s. It must arrive while the link is slow.
func (s sweptSite) readOverSlowLink() {
	s.backlog(9, 100_000)
	s.network.Throttle(1_000_000)
	s.reader()
	s.trial.AwaitDelivery()
}

func (s sweptSite) freezeIdleSubscriber() {
	s.backlog(1, 10)
	s.reader()
	s.trial.AwaitDelivery()
	s.network.Freeze()
	s.backlog(1, 10)
}

func (s sweptSite) freezeFetch() {
	s.backlog(1, 900_000)
	s.network.Throttle(500_000)
	s.reader()
	wait.Until(s, "a part of the backlog to arrive", func() bool { return s.network.Bytes.Load() > 300_000 })
	s.network.Freeze()
	s.network.Throttle(0)
}

// largeCall returns messages of different entities, with 100 kB each.
func largeCall(messages int) (call []*message.Message) {
	for i := range messages {
		call = append(call, event(strconv.Itoa(i), string(noise(100_000))))
	}
	return call
}

// publishOverSlowLink makes a call that takes 18 s, which is longer than the default client gives a request.
func (s sweptSite) publishOverSlowLink() {
	publisher := s.writer()
	s.network.Throttle(200_000)
	_ = s.trial.Publish(publisher, siteTopic, largeCall(36)...)
	s.network.Throttle(0)
}

func (s sweptSite) freezeProduce() {
	publisher := s.writer()
	frozen := s.network.FreezeAfter(50_000)
	_ = s.trial.Publish(publisher, siteTopic, largeCall(40)...)
	wait.Receive(s, "the link to freeze", frozen)
}

func isRequest(data []byte, key kmsg.Key) bool {
	const keyAt = 5 // the low byte of the request's key, which follows its size
	return len(data) > keyAt && kmsg.Key(data[keyAt]) == key
}

func (s sweptSite) freezeCommit() {
	publisher := s.writer()
	frozen := s.network.FreezeAt(func(data []byte) bool { return isRequest(data, kmsg.EndTxn) })
	_ = s.publishAtOnce(publisher)
	wait.Receive(s, "the link to freeze", frozen)
}

func (s sweptSite) closeOnFrozenLink() {
	publisher, subscriber := s.writer(), s.reader()
	s.trial.AwaitDelivery()
	frozen := s.network.FreezeAfter(50_000)
	var busy sync.WaitGroup
	defer busy.Wait()
	busy.Go(func() { _ = s.trial.Publish(publisher, siteTopic, largeCall(1)...) })
	wait.Receive(s, "the link to freeze", frozen)
	busy.Go(func() { s.trial.Stop(subscriber) })
	s.trial.Stop(publisher)
	busy.Wait()
	s.trial.Stop(publisher) // The interrupted call has made the trial expect more of it.
}

// acceptAndClose is the fault of a load balancer that has no broker to pass its connections to.
func (s sweptSite) acceptAndClose() (hasStruck func() bool, end func()) {
	s.network.Refuse(true)
	return func() bool { return s.network.Refusals.Load() > 0 }, func() { s.network.Refuse(false) }
}

// readUntilReported lets a fault last until a running subscriber reports it with an error that matches the pattern.
func (s sweptSite) readUntilReported(begin fault, pattern string) {
	s.backlog(1, 10)
	s.reader()
	s.trial.AwaitDelivery()
	hasStruck, end := begin()
	defer end()
	wait.Until(s, "the fault to strike", hasStruck)
	s.backlog(1, 10)
	s.trial.AwaitReport(pattern)
}

func (s sweptSite) readBehindClosingProxy() {
	s.readUntilReported(s.acceptAndClose, "Can't read from Kafka|no broker")
}

// readWithoutLogin ends only the connection that fetches, so that the subscriber stays in its group.
func (s sweptSite) readWithoutLogin() {
	s.readUntilReported(func() (hasStruck func() bool, end func()) {
		hasRefused, end := refuseLogins(s.cluster, siteReader)()
		var isCut atomic.Bool
		s.network.FilterRequests(func(data []byte) bool { return !isRequest(data, kmsg.Fetch) || isCut.Swap(true) })
		return func() bool { return isCut.Load() && hasRefused() }, end
	}, "SASL Authentication failed")
}

// publishUntilItFails lets a fault last until the calls of a running publisher have returned an error.
func (s sweptSite) publishUntilItFails(begin fault) {
	publisher := s.writer()
	hasStruck, end := begin()
	defer end()
	var err error
	wait.Until(s, "a call to meet the fault", func() bool {
		err = s.publishAtOnce(publisher)
		return hasStruck()
	})
	require.Error(s, err)
}

func (s sweptSite) publishWithoutLogin() {
	s.publishUntilItFails(func() (hasStruck func() bool, end func()) {
		defer s.network.CutWhenConnected(s)
		return refuseLogins(s.cluster, siteWriter)()
	})
}
