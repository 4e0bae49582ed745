// Package membership tracks which instances run each handler. It elects a leader per handler, detects crashed instances
// and publishes each instance's status report.
//
// A process renews one row of process_heartbeats every second, and writes its members' rows of handler_reports when they
// change. Earlier releases, and stores without those tables, renew a row of handler_instances for each member instead.
package membership

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/async"
	"github.com/watermillidempotent/watermill-idempotent/internal/errs"
	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	heartbeatInterval = time.Second
	livenessTimeout   = 5 * time.Second  // An instance without a heartbeat for this long has crashed.
	crashRetention    = 10 * time.Minute // The row of a crashed instance is kept for this long.
)

// Config is what a [Registry] needs from its store.
type Config struct {
	DB      *sqldb.Database
	Service string

	// ClockOffset returns how far the database's clock is ahead of this process's.
	ClockOffset func() time.Duration

	// SetClockOffset takes the offset that a heartbeat has measured.
	SetClockOffset func(time.Duration)

	// HasProcesses reports whether the store can use process_heartbeats and handler_reports. It must not change once the
	// registry is in use.
	HasProcesses func() bool

	// WatchHeartbeat is called before each heartbeat. If that fails, isBusy tells a full pool from a database that
	// does not respond.
	WatchHeartbeat func() (isBusy func() bool)

	// Seal returns [Report.Seal] for a handler. It may be nil.
	Seal func(handler string) string
}

// Registry sends the heartbeats of all members that one process runs on one store. It is safe for concurrent use.
type Registry struct {
	config      Config
	host        string
	warnings    warningSet
	unavailable atomic.Bool

	mu            sync.Mutex
	members       []*Member
	process       *process
	stopHeartbeat func()
}

// NewRegistry returns a registry without members. It does not access the database.
func NewRegistry(config Config) *Registry {
	host, _ := os.Hostname() // It is only shown to operators.
	return &Registry{config: config, host: host}
}

// processTag ends the names of all instances in this process.
var processTag = rand.Text()[:6]

// Join registers this process as an instance of handler until [Member.Leave]. Its cost does not depend on the number
// of other handlers. It returns [errs.ErrHandlerTaken] or [errs.ErrUnavailable].
func (r *Registry) Join(ctx context.Context, handler, topic string) (*Member, error) {
	m := &Member{registry: r, handler: handler, topic: topic, joined: time.Now()}
	m.role.member = m
	m.instance = fmt.Sprintf("%015x-%s%s", m.joined.Add(r.config.ClockOffset()).UnixMilli(), rand.Text()[:8], processTag)
	if r.config.HasProcesses() {
		r.enter(m)
	}
	if err := r.register(ctx, m); err != nil {
		r.withdraw(ctx, m)
		if !errors.Is(err, errs.ErrHandlerTaken) {
			err = fmt.Errorf("%w: %w", errs.ErrUnavailable, err)
		}
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.members) == 0 {
		r.stopHeartbeat = async.Background(context.WithoutCancel(ctx), func(ctx context.Context) {
			r.runHeartbeat(ctx, m.process)
		})
	}
	r.members = append(r.members, m)
	return m, nil
}

// register sends a member's first heartbeat. It writes before it reads, so that of two services that join at the
// same time at least one sees the other.
func (r *Registry) register(ctx context.Context, m *Member) error {
	if err := r.announce(ctx, m); err != nil {
		return err
	}
	instances, err := r.InstancesOf(ctx, m.handler)
	if err != nil {
		return err
	}
	for _, peer := range instances {
		if peer.Name == m.instance || !peer.Alive() {
			continue
		}
		if peer.Service != r.config.Service {
			return fmt.Errorf("%w: handler %q belongs to service %q, this one is %q; give each its own handler names, "+
				"deduplicator.OutboxName or deduplicator.Prefix, or the same deduplicator.Service if they are one",
				errs.ErrHandlerTaken, m.handler, peer.Service, r.config.Service)
		}
		m.SharesProcess = m.SharesProcess || strings.HasSuffix(peer.Name, processTag)
		if peer.Topic != m.topic {
			m.OtherTopic = peer.Topic
		}
	}
	if m.process != nil && slices.ContainsFunc(instances, needsMirror) {
		if err := m.process.mirror(ctx, []*Member{m}); err != nil {
			return err
		}
	}
	m.observe(instances, m.joined)
	return nil
}

func (r *Registry) announce(ctx context.Context, m *Member) error {
	if m.process == nil {
		return r.writeRows(ctx, []*Member{m})
	}
	return m.process.announce(ctx, m)
}

// withdraw deletes a member's rows, even if ctx is cancelled. It can be repeated.
func (r *Registry) withdraw(ctx context.Context, m *Member) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
	defer cancel()
	if m.process == nil {
		_ = r.deleteRows(ctx, instancesTable, []rowKey{m.key()}) // It then expires like the row of a crash.
	} else {
		m.process.withdraw(ctx, m)
	}
}

// remove stops a member's heartbeats, and the heartbeat goroutine with the last member.
func (r *Registry) remove(m *Member) {
	r.mu.Lock()
	m.left.Store(true) // Under the lock, so that a heartbeat cannot end the member's process while it is listed.
	r.members = slices.DeleteFunc(r.members, func(other *Member) bool { return other == m })
	stop, wasLast := r.stopHeartbeat, len(r.members) == 0
	r.mu.Unlock()
	if wasLast {
		stop()
	}
}

// Members returns the members of this process, in the order in which they joined.
func (r *Registry) Members() []*Member {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.members)
}

// Warn adds a warning to the reports of all present and future members.
func (r *Registry) Warn(warning string) { r.warnings.add(warning) }

// Warnings returns what [Registry.Warn] has recorded, oldest first.
func (r *Registry) Warnings() []string { return r.warnings.list() }

// runHeartbeat sends the heartbeats of the members of p, which may be nil.
func (r *Registry) runHeartbeat(ctx context.Context, p *process) {
	ctx = sqldb.Unlimited(ctx) // Heartbeats have a connection of their own.
	db := r.config.DB
	beat := r.heartbeat
	if p != nil {
		beat = newPulse(p).beat
	}
	lastSuccess := time.Now()
	for async.Pause(ctx, heartbeatInterval) {
		// While this goroutine is being stopped, a later process may have begun.
		members := slices.DeleteFunc(r.Members(), func(m *Member) bool { return m.process != p })
		bounded, cancel := context.WithTimeout(ctx, livenessTimeout)
		isBusy := r.config.WatchHeartbeat()
		err := beat(bounded, members)
		if err == nil || ctx.Err() == nil && isBusy() {
			lastSuccess = time.Now()
		}
		r.unavailable.Store(time.Since(lastSuccess) > livenessTimeout)

		// If Leave deleted a row and this heartbeat then wrote it again, it would look like a crash.
		for _, m := range members {
			if m.left.Load() {
				r.withdraw(ctx, m)
			}
		}
		sqldb.LeaveReadOnly(bounded, db.DB, err)
		if p == nil || err != nil { // Otherwise the heartbeat has done it.
			r.syncClock(bounded)
		}
		cancel()
	}
}

// syncClock leaves the previous offset in use if it fails.
func (r *Registry) syncClock(ctx context.Context) {
	sentAt := time.Now()
	if now, err := r.config.DB.Now(ctx); err == nil {
		r.noteClock(sentAt, now)
	}
}

// noteClock takes the database's time from the response, which has just arrived, to a query of sentAt.
func (r *Registry) noteClock(sentAt, now time.Time) {
	r.config.SetClockOffset(now.Sub(sentAt.Add(time.Since(sentAt) / 2)))
}

// heartbeat refreshes the members' rows of handler_instances, and shows each of them its peers.
func (r *Registry) heartbeat(ctx context.Context, members []*Member) error {
	sentAt := time.Now()
	if err := r.writeRows(ctx, members); err != nil {
		return err
	}
	instances, err := r.Instances(ctx)
	if err != nil {
		return err
	}
	byHandler := map[string][]Instance{}
	for _, instance := range instances {
		byHandler[instance.Handler] = append(byHandler[instance.Handler], instance)
	}
	for _, m := range members {
		m.observe(byHandler[sqldb.EncodeKey(m.handler)], sentAt)
	}
	return nil
}
