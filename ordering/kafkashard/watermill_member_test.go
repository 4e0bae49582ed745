package kafkashard

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/IBM/sarama"
	"github.com/stretchr/testify/require"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/prefetch"
	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/logs"
)

type sessionWithOnePartition struct{ sarama.ConsumerGroupSession }

func (sessionWithOnePartition) Claims() map[string][]int32 { return map[string][]int32{"orders": {0}} }

func TestMemberIsUnreadyAfterFiveTimeoutsOfSilence(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		change func(*sarama.Config)
		limit  time.Duration
	}{
		"defaults":     {func(*sarama.Config) {}, 150 * time.Second},
		"long reads":   {func(c *sarama.Config) { c.Net.ReadTimeout = 2 * time.Minute }, 10 * time.Minute},
		"long session": {func(c *sarama.Config) { c.Consumer.Group.Session.Timeout = time.Minute }, 5 * time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var subscriptions prefetch.Subscriptions
				ctx, sub, err := subscriptions.Begin(t.Context(), "orders", 0)
				require.NoError(t, err)
				defer sub.Close()
				log := logs.NewRecorder()
				sub.Logger = log
				m := &groupMember{Subscription: sub, topic: "orders", settings: *sarama.NewConfig()}
				c.change(&m.settings)
				defer async.Background(ctx, m.watchSilence)()
				readyAfter := func(pause time.Duration) error {
					time.Sleep(pause)
					synctest.Wait()
					return subscriptions.Ready()
				}

				m.noteHeard()
				require.Error(t, readyAfter(watchInterval), "a response alone does not make it a member")
				require.NoError(t, m.Setup(sessionWithOnePartition{}))
				require.NoError(t, readyAfter(c.limit))
				require.Empty(t, log.Errors())

				require.ErrorContains(t, readyAfter(watchInterval), "coordinator has not responded")
				require.Error(t, readyAfter(30*time.Second))
				require.Len(t, log.Errors(), 1)
				require.Empty(t, m.assigned())
				m.noteHeard()
				require.NoError(t, readyAfter(watchInterval))
				require.Len(t, m.assigned(), 1)

				m.setMembership(errors.New("sarama's reason"))
				require.ErrorContains(t, readyAfter(watchInterval), "sarama's reason")
				require.ErrorContains(t, readyAfter(2*c.limit), "sarama's reason")
			})
		})
	}
}

func TestMemberWithASilentCoordinatorWatchesForStallsUntilItsSessionExpires(t *testing.T) {
	t.Parallel()
	for sessionTimeout, limit := range map[time.Duration]time.Duration{
		10 * time.Second: prefetch.StallAfter,
		5 * time.Minute:  5 * time.Minute,
	} {
		synctest.Test(t, func(t *testing.T) {
			m := &groupMember{topic: "orders", settings: *sarama.NewConfig()}
			m.settings.Consumer.Group.Session.Timeout = sessionTimeout
			m.latest.Store(new(sarama.ConsumerGroupSession(sessionWithOnePartition{})))
			m.noteHeard()
			time.Sleep(limit - time.Second)
			require.Len(t, m.surelyAssigned(), 1)
			time.Sleep(time.Second)
			require.Empty(t, m.surelyAssigned())
			m.noteHeard()
			require.Len(t, m.surelyAssigned(), 1)
		})
	}
}
