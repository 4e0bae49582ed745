package kafkashard

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/ordering/internal/kafkaprobe"
)

// Two faults leave partitions unread after their cause has passed, because the client asks only once per rebalance. The
// member repairs both by starting another rebalance. That disturbs the readers of all the group's topics, so the pause
// before it grows while it does not help.
const (
	verifyAfter = idleAfter / 2 // so that a member does not first log that it stands by

	maxUnassignedPause = 5 * time.Minute
	maxOffsetsPause    = 30 * time.Second
)

var (
	errUnassigned = errors.New("the consumer group has assigned the topic to nobody: check that all its members may " +
		"describe the topic")
	errOffsetsRefused = errors.New("the consumer group's coordinator has refused the partitions' offsets")
)

// verifyStandby checks after each empty assignment that other members have the partitions. The group's leader may read
// another topic. If a broker refuses or lacks this one when the leader asks, the leader leaves it out.
func (m *member) verifyStandby(ctx context.Context, group string) {
	var check, rebalance <-chan time.Time
	var pause time.Duration
	for {
		select {
		case <-ctx.Done():
			return
		case <-m.gotAssignment:
			check, rebalance = time.After(verifyAfter), nil
			if len(m.poller.numbers()) > 0 {
				check, pause = nil, 0
			}
		case <-rebalance:
			m.client.ForceRebalance()
		case <-check:
			switch isUnassigned, err := m.checkAssignments(ctx, group); {
			case err != nil:
				check = time.After(verifyAfter)
			case !m.noteUnassigned(isUnassigned):
				// A newer assignment gets its own check.
			case isUnassigned:
				m.logRead(errUnassigned)
				rebalance, pause = time.After(pause), min(max(2*pause, idleAfter), maxUnassignedPause)
			default:
				pause = 0
			}
		}
	}
}

// noteUnassigned records the result of a check. It returns false if a newer assignment has outdated that result.
func (m *member) noteUnassigned(isUnassigned bool) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.gotAssignment) > 0 {
		return false
	}
	if m.isUnassigned != isUnassigned {
		m.isUnassigned = isUnassigned
		if m.isInGroup { // Otherwise the session's error remains the reason for being unready.
			m.updateReadiness()
		}
	}
	return true
}

// checkAssignments reports whether the group's members have partitions, but none of the topic. It returns an error if
// it is too early to tell. It uses the member's client, which is already connected to the coordinator.
func (m *member) checkAssignments(ctx context.Context, group string) (isUnassigned bool, _ error) {
	request := kmsg.NewPtrDescribeGroupsRequest()
	request.Groups = []string{group}
	response, err := request.RequestWith(ctx, kafkaprobe.Patient{Client: m.client})
	if err != nil || len(response.Groups) != 1 {
		return false, err
	}
	described := response.Groups[0]
	if err := kerr.ErrorForCode(described.ErrorCode); kerr.IsRetriable(err) {
		return false, err
	}
	if described.State != "Stable" {
		// Another assignment follows a rebalance. Under Kafka's new group protocol, which this request does not describe,
		// the coordinator assigns the partitions itself.
		return false, nil
	}
	var ofTopic, ofOthers int
	for _, member := range described.Members {
		var assignment kmsg.ConsumerMemberAssignment
		_ = assignment.ReadFrom(member.MemberAssignment) // It can be empty for a member without partitions.
		for _, t := range assignment.Topics {
			if t.Topic == m.topic {
				ofTopic += len(t.Partitions)
			} else {
				ofOthers += len(t.Partitions)
			}
		}
	}
	if ofTopic > 0 || ofOthers == 0 {
		return false, nil
	}
	_, err = describeTopic(ctx, m.client, m.topic) // Without the topic, a rebalance would change nothing.
	return err == nil, err
}

// askForOffsetsAgain is for new partitions whose offsets the coordinator has refused, as it does while the topic's
// permission is missing. The client would keep those partitions and never read them. If it gets an error instead, it
// asks again in its next session.
//
// That error should be the one of ctx, which a rebalance ends. After any other, the client also gives up the partitions
// that it had before, which cancels their handlers.
func (m *member) askForOffsetsAgain(ctx context.Context) error {
	defer m.setLacksOffsets(nil)
	m.setLacksOffsets(errOffsetsRefused)
	pause := min(retryAfter<<min(m.offsetRefusals.Add(1)-1, 8), maxOffsetsPause)
	for ; async.Pause(ctx, pause); pause = retryAfter {
		_, err := describeTopic(ctx, m.monitor.client, m.topic)
		if err == nil {
			m.client.ForceRebalance()
			async.Pause(ctx, idleAfter)
			break
		}
		m.setLacksOffsets(err)
	}
	return cmp.Or(ctx.Err(), errOffsetsRefused)
}

func (m *member) setLacksOffsets(cause error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.lacksOffsets = cause
	if cause != nil { // The next assignment makes the subscription ready again.
		m.updateReadiness()
	}
}
