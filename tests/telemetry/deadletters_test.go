package telemetry_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/ordering/broker"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/services"
	"github.com/watermillidempotent/watermill-idempotent/tests/internal/tlstest"
	"github.com/watermillidempotent/watermill-idempotent/tests/telemetry/stock"
)

const (
	countMetric  = "idempotent_dead_letters"
	expiryMetric = "idempotent_dead_letters_expiry_timestamp_seconds"

	poisonedAlert = "MessageWasPoisoned"
	waitAlert     = "DeadLettersWait"
	expiryAlert   = "DeadLettersWillExpire"

	// speedUp divides the rules' durations. The services keep their own pace, which leaves the rules less slack than in
	// production. alerts_test.yml has the real durations.
	speedUp = 8

	// These are the hour of MessageWasPoisoned, and the ten minutes for which the other two alerts remember a sample.
	poisonedPeriod = time.Hour / speedUp
	alertWindow    = 10 * time.Minute / speedUp
)

func TestDeadLettersFireTheirAlertsUnderARealPrometheus(t *testing.T) {
	if !need.Long() {
		t.Skip("it takes over ten minutes; set TEST_LONG=1")
	}
	t.Parallel()
	m := startMonitorWith(t, fasterRules(t, poisonedAlert, waitAlert, expiryAlert), queryStep, nil)
	secured := ownServer(services.NewInstance(t, services.SecuredKafka))
	rabbit, kafka := sharedRabbitMQ(t), sharedKafka(t)
	var running sync.WaitGroup // The cases mostly wait, so -parallel must not limit them.
	for name, c := range map[string]struct {
		on   server
		test func(*site)
	}{
		"ticket/RabbitMQ":                   {rabbit, ticketLastsUntilTheRepair(func(*site) {}, 0)},
		"ticket/Kafka, a week's retention":  {kafka, ticketLastsUntilTheRepair(retains(7*24*time.Hour), 1)},
		"ticket/Kafka, unlimited retention": {kafka, ticketLastsUntilTheRepair(retains(-time.Millisecond), 0)},
		"page/Kafka":                        {kafka, pageComesBeforeTheLoss},
		"empty/RabbitMQ, outage":            {rabbit, emptyQueueInAnOutageFiresNothing},
		"empty/Kafka, outage":               {kafka, emptyQueueInAnOutageFiresNothing},
		"empty/Kafka, no permission":        {secured, emptyQueueWithoutPermissionFiresNothing},
	} {
		running.Go(func() { t.Run(name, func(t *testing.T) { c.test(newSite(t, c.on, ownClient, m)) }) })
	}
	running.Wait()
}

// ticketLastsUntilTheRepair expects that many series of the expiry from each instance.
func ticketLastsUntilTheRepair(prepare func(*site), expiries int) func(*site) {
	return func(s *site) {
		began := time.Now()
		prepare(s)
		s.start()
		s.start()
		s.awaitCount(0)
		s.poison(3)
		s.awaitFiring(patience, poisonedAlert)
		firstAlert := time.Now()
		s.awaitFiring(poisonedPeriod+patience, waitAlert)
		s.awaitSeries(expiryMetric, 2*expiries)

		s.stopOldest()
		s.stopOldest()
		s.awaitSeries(fmt.Sprintf("last_over_time(%s[%ds])", countMetric, alertWindow/time.Second), 0) // a slow deploy
		s.start()
		s.awaitCount(3)
		steps := int(time.Since(firstAlert) / queryStep)
		alerting := s.query("group by (job) ("+firing+")", firstAlert)
		require.GreaterOrEqual(s, len(alerting[0].Values), steps, "for a while, no alert has fired")

		s.discardAll(3)
		s.awaitFiring(patience + alertWindow)
		tickets := s.query(`ALERTS{alertstate="firing",alertname="`+waitAlert+`"}`, began)
		require.Len(s, tickets, 1, "one ticket for all instances")
		first, last := tickets[0].Values[0].at(s), tickets[0].Values[len(tickets[0].Values)-1].at(s)
		require.Len(s, tickets[0].Values, int(last.Sub(first)/queryStep)+1, "the ticket has ended, and fired again")
		require.Equal(s, []string{waitAlert, poisonedAlert}, s.labelValues(firing, "alertname", began))
		s.Logf("the ticket fired from %v to %v after the first alert", first.Sub(firstAlert), last.Sub(firstAlert))
	}
}

func pageComesBeforeTheLoss(s *site) {
	const retention, brokersCheck = 4 * time.Minute, 5 * time.Minute
	retains(retention)(s)
	s.start()
	s.awaitCount(0)
	s.poison(3)
	s.awaitFiring(patience, expiryAlert, poisonedAlert)
	paged := time.Now()
	require.Equal(s, 3, s.listed())

	s.await("the loss", retention+brokersCheck+patience, func() bool { return s.gauge(countMetric, anyLabel) == 0 })
	require.Zero(s, s.listed())
	s.Logf("the page came %v before the count fell to 0", time.Since(paged).Round(time.Second))
}

func emptyQueueInAnOutageFiresNothing(s *site) {
	s.repairEarlierDeadLetters()
	began, network := time.Now(), s.behindProxy()
	s.start()
	s.awaitCount(0)
	network.Refuse(true)
	defer network.Refuse(false)
	s.await("the end of the count", 2*patience, func() bool { return len(s.query(countMetric, time.Now())) == 0 })
	s.requireNoAlertSince(began)
}

func emptyQueueWithoutPermissionFiresNothing(s *site) {
	s.repairEarlierDeadLetters()
	began := time.Now()
	s.logIn()
	s.start()
	s.awaitSeries(shareMetric+" == 1", 1)
	s.requireNoAlertSince(began)
	require.Empty(s, s.query(countMetric, began))
}

// repairEarlierDeadLetters does so out of Prometheus's sight. Kafka keeps their records, which expire within the hour.
func (s *site) repairEarlierDeadLetters() {
	retains(time.Hour)(s)
	earlier := s.run(s.settings, s.logError)
	s.poison(3)
	require.NoError(s, earlier.Stop())
	s.discardAll(3)
}

// requireNoAlertSince first waits until the alerts' window has passed twice. No alert may be pending either.
func (s *site) requireNoAlertSince(began time.Time) {
	time.Sleep(2 * alertWindow)
	require.Empty(s, s.labelValues("ALERTS", "alertname", began))
}

// fasterRules writes a file with some rules of alerts.yml, whose durations it divides by speedUp.
func fasterRules(t *testing.T, names ...string) (path string) {
	t.Helper()
	text := "groups:\n  - name: faster\n    rules:\n"
	for _, name := range names {
		rule, _, _ := strings.Cut(rules(t)[name], "        annotations:")
		text += "      - alert: " + name + "\n" + rule
	}
	text = regexp.MustCompile(`\b\d+[mh]\b`).ReplaceAllStringFunc(text, func(duration string) string {
		return fmt.Sprint(must(time.ParseDuration(duration))(t).Milliseconds()/speedUp, "ms")
	})
	require.Contains(t, text, "< 3600")
	text = strings.Replace(text, "< 3600", fmt.Sprint("< ", poisonedPeriod.Seconds()), 1)
	path = filepath.Join(t.TempDir(), "alerts.yml")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// awaitFiring waits until exactly these alerts fire. Their names must be sorted.
func (s *site) awaitFiring(limit time.Duration, names ...string) {
	s.Helper()
	s.await(fmt.Sprint("the alerts ", names), limit, func() bool {
		return slices.Equal(names, s.labelValues(firing, "alertname", time.Now()))
	})
}

func (s *site) awaitCount(count int) {
	s.Helper()
	s.awaitSeries(fmt.Sprintf("max by (job) (%s) == %d", countMetric, count), 1)
}

// poison fills an empty poison queue.
func (s *site) poison(count int) {
	require.NoError(s, s.publish(count, stock.Order{IsInvalid: true}))
	s.await("the dead letters", patience, func() bool { return s.listed() == count })
}

func (s *site) poisonQueue() *broker.PoisonQueue {
	config := s.settings.Config()
	config.Group = s.settings.Group
	return must(broker.NewPoisonQueue(s.url, config, s.settings.PoisonTopic(), broker.PoisonOptions{}))(s)
}

func (s *site) listed() (count int) {
	for _, err := range s.poisonQueue().List(s.Context(), nil) {
		require.NoError(s, err)
		count++
	}
	return count
}

func (s *site) discardAll(want int) {
	require.Equal(s, want, must(s.poisonQueue().Discard(s.Context(), nil, broker.RepairOptions{}))(s))
}

// retains creates Kafka's poison topic with a retention. RabbitMQ has none.
func retains(retention time.Duration) func(*site) {
	return func(s *site) {
		if !s.isKafka() {
			return
		}
		settings := map[string]*string{"retention.ms": new(strconv.FormatInt(retention.Milliseconds(), 10))}
		topic := &sarama.TopicDetail{NumPartitions: int32(s.settings.Shards), ReplicationFactor: 1, ConfigEntries: settings} //nolint:gosec // 2
		require.NoError(s, s.kafkaAdmin().CreateTopic(s.settings.PoisonTopic(), topic, false))
	}
}

// logIn gives the instances that start next a user of [services.SecuredKafka], with only the permissions that they need.
func (s *site) logIn() {
	results := must(s.kafkaAdmin().UpsertUserScramCredentials([]sarama.AlterUserScramCredentialsUpsert{{
		Name: s.name, Mechanism: sarama.SCRAM_MECHANISM_SHA_512, Iterations: 4096, Salt: []byte("salt"), Password: []byte("secret"),
	}}))(s)
	require.Equal(s, sarama.ErrNoError, results[0].ErrorCode)
	s.grant(sarama.AclOperationRead, sarama.AclResourceTopic, s.name)
	s.grant(sarama.AclOperationRead, sarama.AclResourceGroup, s.settings.Group)
	s.grant(sarama.AclOperationWrite, sarama.AclResourceTopic, s.settings.PoisonTopic())
	s.grant(sarama.AclOperationDescribeConfigs, sarama.AclResourceTopic, s.settings.PoisonTopic())
	_, parameters := tlstest.Mutual(s.T)
	parameters.Set("tls", "true")
	parameters.Set("auth_mechanism", "scram-sha-512")
	s.settings.URL = "kafka://" + s.name + ":secret@" + s.nodes[0].Variables()[1].Value + "?" + parameters.Encode()
}

// grant returns when the broker applies the permission, and so all earlier changes too.
func (s *site) grant(operation sarama.AclOperation, kind sarama.AclResourceType, name string) {
	admin, user := s.kafkaAdmin(), "User:"+s.name
	require.NoError(s, admin.CreateACLs([]*sarama.ResourceAcls{{
		Resource: sarama.Resource{ResourceType: kind, ResourceName: name, ResourcePatternType: sarama.AclPatternLiteral},
		Acls:     []*sarama.Acl{{Principal: user, Host: "*", Operation: operation, PermissionType: sarama.AclPermissionAllow}},
	}}))
	filter := sarama.AclFilter{
		ResourceType: kind, ResourceName: &name, ResourcePatternTypeFilter: sarama.AclPatternLiteral,
		Principal: &user, Operation: operation, PermissionType: sarama.AclPermissionAllow,
	}
	s.await("the permission", patience, func() bool { return len(must(admin.ListAcls(filter))(s)) > 0 })
}

func (s *site) kafkaAdmin() sarama.ClusterAdmin {
	config := sarama.NewConfig()
	config.Version = sarama.V3_0_0_0
	admin := must(sarama.NewClusterAdmin(strings.Split(strings.TrimPrefix(s.url, "kafka://"), ","), config))(s)
	s.Cleanup(func() { _ = admin.Close() })
	return admin
}
