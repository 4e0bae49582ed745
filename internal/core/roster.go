package core

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	beatEvery = time.Second
	aliveFor  = 5 * time.Second  // after the last beat
	remember  = 10 * time.Minute // an instance that ended without a word
)

// roster are the handlers that this process runs on a store.
type roster struct {
	mu      sync.Mutex // guards what follows
	members []*Member
	stop    func()

	away atomic.Bool
}

func (r *roster) all() []*Member {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.members)
}

// Member is one instance of a handler. It is safe for concurrent use.
type Member struct {
	store    *Store
	handler  string
	topic    string
	instance string // grows with the time of its Join

	// OtherTopic is another topic that a live instance of the handler has read when this one joined.
	OtherTopic string

	joined  time.Time
	settled bool         // Join has returned
	left    atomic.Bool  // Leave was called
	leads   atomic.Int64 // until when, since joined
	careful atomic.Bool
	hanging atomic.Int32 // publishes
	tally   tally
}

// Join says that this process runs a handler, until Leave. It returns [ErrHandlerTaken] or
// [ErrUnavailable].
func (s *Store) Join(ctx context.Context, handler, topic string) (*Member, error) {
	m := &Member{store: s, handler: handler, topic: topic, joined: time.Now()}
	m.instance = fmt.Sprintf("%015x-%s", m.joined.Add(time.Duration(s.clock.Load())).UnixMilli(), rand.Text()[:8])
	if err := s.beatOnce(ctx, []*Member{m}); err != nil {
		_ = s.leave(ctx, m)
		if !errors.Is(err, ErrHandlerTaken) {
			err = fmt.Errorf("%w: %w", ErrUnavailable, err)
		}
		return nil, err
	}
	m.settled = true
	r := &s.roster
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.members) == 0 {
		r.stop = sqldb.Background(context.WithoutCancel(ctx), s.beat)
	}
	r.members = append(r.members, m)
	return m, nil
}

// Leave says that this process no longer runs the handler.
func (m *Member) Leave() {
	r := &m.store.roster
	m.left.Store(true)
	r.mu.Lock()
	r.members = slices.DeleteFunc(r.members, func(other *Member) bool { return other == m })
	stop := r.stop
	if len(r.members) > 0 {
		stop = func() {}
	}
	r.mu.Unlock()
	stop()
	m.leads.Store(0)
	_ = m.store.leave(context.Background(), m) //nolint:forbidigo // it is said also when everything ends; otherwise the row grows old
}

// Leads reports whether this instance is the one that does the handler's background work:
// it tries held messages, sends outputs and deletes old keys. For a moment two may, which does no harm.
func (m *Member) Leads() bool { return time.Since(m.joined) < time.Duration(m.leads.Load()) }

// Careful reports whether an instance of the handler has ended without leaving a short time
// ago, or may have: perhaps a message has killed it.
func (m *Member) Careful() bool { return m.careful.Load() }

// Away reports whether the database has not taken this instance's beats for some seconds.
// Messages can't be handled then.
func (m *Member) Away() bool { return m.store.roster.away.Load() }

// beat keeps the rows of this process's members young.
func (s *Store) beat(ctx context.Context) {
	for came := time.Now(); sqldb.Pause(ctx, beatEvery); {
		members := s.roster.all()
		bounded, cancel := context.WithTimeout(ctx, aliveFor)
		err := s.beatOnce(bounded, members)                                                                               // who does not come through leads no longer
		if stats := s.db.Stats(); err == nil || stats.MaxOpenConnections > 0 && stats.InUse >= stats.MaxOpenConnections { // or the handlers have all connections
			came = time.Now()
		}
		s.roster.away.Store(time.Since(came) > aliveFor)
		for _, m := range members {
			if m.left.Load() { // meanwhile: its row may be back, and it would look as if a message had killed it
				_ = s.leave(ctx, m)
			}
		}
		sqldb.LeaveReadOnly(bounded, s.db.DB, err)
		_ = s.compareClocks(bounded) // this process's can be set at any time
		cancel()
	}
}

// beatOnce says that members are there, and looks who else is.
func (s *Store) beatOnce(ctx context.Context, members []*Member) error {
	if len(members) == 0 {
		return nil
	}
	began := time.Now()
	row := "(?, ?, ?, ?, ?, " + s.db.Dialect.Now() + ")"
	statement := s.db.Upsert("INSERT INTO {handler_instances} (consumer_name, instance, service, topic, report, seen_at) VALUES "+row+strings.Repeat(", "+row, len(members)-1),
		"consumer_name, instance", "seen_at = new.seen_at, report = new.report", "")
	var args []any
	for _, m := range members {
		args = append(args, sqldb.EncodeKey(m.handler), m.instance, s.config.Service, m.topic, m.report())
	}
	if err := s.db.Write(ctx, statement, args...); err != nil {
		return err
	}
	all, err := s.Instances(ctx)
	if err != nil {
		return err
	}
	var errs []error
	for _, m := range members {
		errs = append(errs, m.look(all, began))
	}
	return errors.Join(errs...)
}

// Instances returns who runs handlers and outboxes on the store's tables. One that ended
// without leaving is remembered for ten minutes.
func (s *Store) Instances(ctx context.Context) (all []Instance, err error) {
	rows, err := s.db.QueryContext(ctx, s.db.Bind("SELECT consumer_name, instance, service, topic, report, "+s.db.Dialect.Age("seen_at")+
		" FROM {handler_instances} ORDER BY consumer_name, instance"))
	forgotten := false
	err = sqldb.EachRow(rows, err, func() error {
		var i Instance
		var report []byte
		var age int64
		err := rows.Scan(&i.Handler, &i.Name, &i.Service, &i.Topic, &report, &age)
		_ = json.Unmarshal(report, &i.Report) // an instance of another version may say other things
		i.Age = time.Duration(age) * time.Microsecond
		if i.Age > remember {
			forgotten = true
		} else {
			all = append(all, i)
		}
		return err
	})
	if err != nil || !forgotten {
		return all, err
	}
	_, err = s.db.ExecContext(ctx, s.db.Bind("DELETE FROM {handler_instances} WHERE seen_at < "+s.db.Dialect.FromNow(-remember)))
	return all, err
}

// look draws the conclusions from who else runs the handler.
func (m *Member) look(all []Instance, asked time.Time) error {
	first, careful, hangs := true, false, m.hanging.Load() > 0
	var taken error
	for _, other := range all {
		if other.Handler != sqldb.EncodeKey(m.handler) || other.Name == m.instance {
			continue
		}
		alive := other.Alive()
		if alive && other.Service != m.store.config.Service {
			taken = fmt.Errorf("%w: handler %q belongs to service %q, this one is %q; give each its own handler names, deduplicator.OutboxName or deduplicator.Prefix, "+
				"or the same deduplicator.Service if they are one", ErrHandlerTaken, m.handler, other.Service, m.store.config.Service)
		}
		if alive && other.Topic != m.topic && !m.settled {
			m.OtherTopic = other.Topic
		}
		before := other.Name < m.instance
		if other.Hangs != hangs {
			before = hangs
		}
		first = first && !(alive && before)
		careful = careful || !alive || time.Since(m.joined) < aliveFor // whoever has just died still looks alive
	}
	m.careful.Store(careful)
	if first {
		m.leads.Store(int64(asked.Add(aliveFor).Sub(m.joined)))
	}
	return taken
}

func (s *Store) leave(ctx context.Context, m *Member) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Second)
	defer cancel()
	return s.db.Write(ctx, "DELETE FROM {handler_instances} WHERE consumer_name = ? AND instance = ?", sqldb.EncodeKey(m.handler), m.instance)
}

// MainPackage is the path of the program's main package.
func MainPackage() string {
	if info, ok := debug.ReadBuildInfo(); ok && info.Path != "" && info.Path != "command-line-arguments" {
		return info.Path
	}
	return filepath.Base(os.Args[0]) // go run file.go
}
