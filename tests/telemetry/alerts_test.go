package telemetry_test

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/need"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/wait"
)

func TestEachFaultFiresItsAlertAndNoOther(t *testing.T) {
	t.Parallel()
	fourFailing := slices.Repeat([]string{failing, healthy, healthy}, 4)
	for name, c := range map[string]struct {
		protect, fault func(*service)
		alert          string
	}{
		"one failing message":     {failureHandling, later(sends(failing)), "MessageWasPoisoned"},
		"before the first scrape": {failureHandling, sends(permanent), "MessageWasPoisoned"},
		"a busy poison queue":     {failureHandling, sends(slices.Repeat([]string{permanent}, 300)...), "MessageWasPoisoned"},
		"outage":                  {failureHandling, later(outage(6 * time.Minute)), "DependencyIsUnavailable"},
		"outage from the start":   {failureHandling, outage(6 * time.Minute), "DependencyIsUnavailable"},
		"refused set-up":          {failureHandling, sends(refused), "HandlerIsBlocked"},

		"Watermill, one failing message":     {watermillStack, later(sends(failing)), "AttemptsFail"},
		"Watermill, four failing messages":   {watermillStack, sends(fourFailing...), "AttemptsFail"},
		"Watermill, before the first scrape": {watermillStack, sends(permanent), "AttemptFailedPermanently"},
		"Watermill, outage":                  {watermillStack, later(outage(6 * time.Minute)), "AttemptsMakeNoProgress"},
		"Watermill, outage from the start":   {watermillStack, outage(6 * time.Minute), "AttemptsMakeNoProgress"},

		"plugin, permanent error": {plugin, sends(permanent), "MessagesNeedAnOperator"},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, c.protect, func(s *service) {
				c.fault(s)
				s.Record(8 * time.Minute)
				s.RequireFired(c.alert)
			})
		})
	}
}

func TestFlakyMessagesAndAShortOutageFireNoAlert(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		protect func(*service)
		flaky   int // in two minutes
	}{
		"failure handling": {failureHandling, 20},
		"plugin":           {plugin, 20},
		"Watermill":        {watermillStack, 1}, // Six in five minutes look like a poisoned message.
	} {
		t.Run(name, func(t *testing.T) {
			run(t, c.protect, func(s *service) {
				for range 6 {
					s.send(slices.Repeat([]string{flaky, healthy}, c.flaky)...)
					s.Record(2 * time.Minute)
				}
				require.Regexp(s, `outcome="failed".*\} [1-9]`, s.scrape(), "no attempt has failed")
				outage(30 * time.Second)(s)
				s.Record(6 * time.Minute)
				s.RequireFired()
			})
		})
	}
}

func TestQuietHandlerPagesOnlyIfItKeepsLosingEvents(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		payloads []string
		pause    time.Duration // after each
		alerts   []string
	}{
		"all stale":        {slices.Repeat([]string{stale}, 5), 2 * time.Minute, []string{"ManyStaleEvents"}},
		"rare and stale":   {slices.Repeat([]string{stale}, 7), 10 * time.Minute, []string{"ManyStaleEvents"}},
		"a third stale":    {slices.Repeat([]string{healthy, stale, healthy}, 6), time.Minute, nil},
		"all fail":         {slices.Repeat([]string{permanent}, 5), 2 * time.Minute, []string{"EveryAttemptFails", "MessageWasPoisoned"}},
		"half fail":        {slices.Repeat([]string{permanent, healthy}, 6), time.Minute, []string{"MessageWasPoisoned"}},
		"three bad events": {slices.Repeat([]string{failing}, 3), 3 * time.Minute, []string{"MessageWasPoisoned"}},
	} {
		if len(c.payloads) > 5 && !need.Long() {
			continue
		}
		t.Run(name, func(t *testing.T) {
			run(t, failureHandling, later(func(s *service) {
				s.Record(time.Minute)
				for _, payload := range c.payloads {
					s.send(payload)
					s.Record(c.pause)
				}
				s.RequireFired(c.alerts...)
			}))
		})
	}
}

func TestAlertFollowsAMessageThatWaitsForThePoisonQueue(t *testing.T) {
	run(t, failureHandling, func(s *service) {
		s.poisonQueue.isDown.Store(true)
		s.send(permanent)
		s.Record(3 * time.Minute)
		s.RequireFiring("PoisonQueueIsUnavailable")

		s.poisonQueue.isDown.Store(false)
		s.Record(3 * time.Minute)
		s.RequireFiring("MessageWasPoisoned")
	})
}

func TestPoisonAlertFiresAfterARestartAndOutlastsOne(t *testing.T) {
	run(t, failureHandling, func(s *service) {
		s.send(permanent)
		s.Record(61 * time.Minute)
		s.RequireFiring()

		s.stop()
		s.start()
		s.send(permanent) // Every scrape has seen a count of 1.
		s.Record(15 * time.Second)
		s.RequireFiring("MessageWasPoisoned")

		s.stop()
		s.start()
		s.Record(10 * time.Minute)
		s.RequireFiring("MessageWasPoisoned")
	})
}

func sends(payloads ...string) func(*service) {
	return func(s *service) { s.send(payloads...) }
}

// later lets the fault strike a service that has been working for a while.
func later(fault func(*service)) func(*service) {
	return func(s *service) {
		for range 6 {
			s.send(healthy)
			s.Record(time.Minute)
		}
		wait.Receive(s, "the ack of the last message before the fault", s.send(healthy))
		fault(s)
	}
}

func outage(duration time.Duration) func(*service) {
	return func(s *service) {
		s.isDatabaseDown.Store(true)
		acked := s.send(healthy)
		s.Record(duration)
		require.False(s, async.IsClosed(acked), "the outage has not stopped the message")
		s.isDatabaseDown.Store(false)
		s.Record(3 * time.Minute)
		wait.Receive(s, "the ack of the message that has met the outage", acked)
		require.Zero(s, s.poisonQueue.stored.Load(), "poisoned messages")
		s.RequireFiring()
	}
}
