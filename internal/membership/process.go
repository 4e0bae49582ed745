package membership

import (
	"context"
	"crypto/rand"
	"maps"
	mathrand "math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// process is a registry's row of process_heartbeats, from the first Join until the last Leave. Its members are alive
// while it is. It is safe for concurrent use.
//
// The row's revision is replaced after each change of the members or of their standing, and tells other processes to
// read its reports again. It is random: a counter would repeat after a failover has lost some commits.
type process struct {
	registry *Registry
	id       string
	names    map[string]bool // Of its members and of those that are joining. The registry's mutex guards it.

	hasRow       atomic.Bool
	owesRevision atomic.Bool // Its reports may have changed since the revision was replaced.
	isRevising   atomic.Bool
	hasMirrored  atomic.Bool
}

// enter adds a joining member to the registry's process, and begins one if there is none.
func (r *Registry) enter(m *Member) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.process == nil || len(r.process.names) == 0 {
		r.process = &process{registry: r, id: rand.Text()[:16], names: map[string]bool{}}
	}
	r.process.names[m.instance] = true
	m.process = r.process
}

// exit reports whether the process has ended.
func (p *process) exit(m *Member) bool {
	p.registry.mu.Lock()
	defer p.registry.mu.Unlock()
	delete(p.names, m.instance)
	return len(p.names) == 0
}

func (p *process) has(instance string) bool {
	p.registry.mu.Lock()
	defer p.registry.mu.Unlock()
	return p.names[instance]
}

// announce makes a joining member visible.
func (p *process) announce(ctx context.Context, m *Member) error {
	if !p.hasRow.Load() { // A report without it would be deleted as that of an expired process.
		if err := p.touch(ctx, false); err != nil {
			return err
		}
		p.hasRow.Store(true)
	}
	m.firstReport = m.snapshot()
	if err := p.writeReports(ctx, []memberReport{{m, m.firstReport}}); err != nil {
		return err
	}
	return p.touch(ctx, true)
}

// withdraw deletes a member's rows, and with the last member that of the process. What it fails to delete is left to the
// next heartbeat, or expires like the rows of a crash.
func (p *process) withdraw(ctx context.Context, m *Member) {
	r, key := p.registry, []rowKey{m.key()}
	hasEnded := p.exit(m)
	_ = r.deleteRows(ctx, reportsTable, key)
	if p.hasMirrored.Load() {
		_ = r.deleteRows(ctx, instancesTable, key)
	}
	if hasEnded {
		_ = r.config.DB.Write(ctx, "DELETE FROM {process_heartbeats} WHERE process = ?", p.id)
	} else {
		p.revise(ctx)
	}
}

// revise replaces the revision without waiting for the next heartbeat. At shutdown all members call it at once, so one
// writes for the others, which would queue for the row.
func (p *process) revise(ctx context.Context) {
	p.owesRevision.Store(true)
	if !p.isRevising.CompareAndSwap(false, true) {
		return
	}
	defer p.isRevising.Store(false)
	// An upsert could bring the row back after the last member has deleted it.
	const update = "UPDATE {process_heartbeats} SET revision = ? WHERE process = ?"
	for p.owesRevision.Swap(false) {
		if err := p.registry.config.DB.Write(ctx, update, newRevision(), p.id); err != nil {
			p.owesRevision.Store(true)
			return
		}
	}
}

func newRevision() int64 { return mathrand.Int64() } //nolint:gosec // It is no secret.

// touch renews the process's row. A row that was deleted comes back with a new revision even without revise.
func (p *process) touch(ctx context.Context, revise bool) error {
	db := p.registry.config.DB
	set := "seen_at = new.seen_at"
	if revise {
		set += ", revision = new.revision"
	}
	insert := "INSERT INTO {process_heartbeats} (process, revision, seen_at) VALUES (?, ?, " + db.Dialect.Now() + ")"
	return db.Write(ctx, db.Upsert(insert, "process", set, ""), p.id, newRevision())
}

// memberReport is a row of handler_reports.
type memberReport struct {
	member *Member
	report snapshot
}

func (p *process) writeReports(ctx context.Context, reports []memberReport) error {
	config := p.registry.config
	for chunk := range slices.Chunk(reports, rowsPerWrite) {
		insert := "INSERT INTO {handler_reports} (consumer_name, instance, process, service, topic, report) VALUES " +
			repeated("(?, ?, ?, ?, ?, ?)", ", ", len(chunk))
		var args []any
		for _, row := range chunk {
			report, err := row.report.encode()
			if err != nil {
				return err
			}
			key := row.member.key()
			args = append(args, key.handler, key.instance, p.id, config.Service, row.member.topic, report)
		}
		upsert := config.DB.Upsert(insert, "consumer_name, instance", "report = new.report", "")
		if err := config.DB.Write(ctx, upsert, args...); err != nil {
			return err
		}
	}
	return nil
}

const (
	// Reports that differ only in what operators read are written with the next heartbeat, until a burst is used up, and
	// then once per interval. Beside a long PostgreSQL transaction, each version of a row slows down the next write.
	statusInterval = 10 * time.Second
	statusBurst    = 10

	// statusTimeout leaves time for the next heartbeat before the process would count as crashed.
	statusTimeout = 2 * time.Second
)

// pulse sends the heartbeats of a process. While nothing changes, each takes two statements. It belongs to one goroutine.
type pulse struct {
	*process
	peers peers

	stored      map[*Member]snapshot // The zero value stands for a row that must be written again.
	statusSpent time.Time            // When the whole burst of status writes is available again.

	// recheckAt is when the process reads its own reports once more, if it is not zero. Another process may have found it
	// expired, and still be deleting them when they are first read.
	recheckAt time.Time
}

func newPulse(p *process) *pulse {
	return &pulse{process: p, peers: peers{}, stored: map[*Member]snapshot{}}
}

// beat renews the process's row, stores what has changed, and shows each member its peers.
func (p *pulse) beat(ctx context.Context, members []*Member) error {
	sentAt := time.Now()
	standings, statuses := p.changes(members)
	if err := p.renew(ctx, standings); err != nil {
		return err
	}
	c, err := p.registry.takeCensus(ctx)
	if err != nil {
		return err
	}
	if err := p.readPeers(ctx, c, members); err != nil {
		return err
	}
	var earlier map[string][]Instance
	if c.hasInstanceRows {
		earlier, err = p.syncMirrors(ctx, members)
		if err != nil {
			return err
		}
	}
	var instances []Instance
	for _, m := range members {
		handler := m.key().handler
		instances = p.peers.appendInstances(append(instances[:0], earlier[handler]...), handler)
		m.observe(instances, sentAt)
	}

	// The rest is no sign of life, and a later heartbeat repeats what fails.
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	if len(statuses) > 0 && p.spendStatusWrite() {
		_ = p.store(ctx, statuses)
	}
	if c.hasExpired {
		_ = p.registry.deleteExpired(ctx)
	}
	return nil
}

// changes returns the reports that other instances must learn of at once, and those that have changed otherwise.
func (p *pulse) changes(members []*Member) (standings, statuses []memberReport) {
	maps.DeleteFunc(p.stored, func(m *Member, _ snapshot) bool { return m.left.Load() })
	for _, m := range members {
		stored, isKnown := p.stored[m]
		if !isKnown {
			stored = m.firstReport
			p.stored[m] = stored
		}
		switch now := m.snapshot(); {
		case !now.hasStanding(stored.Report, stored.Relay):
			standings = append(standings, memberReport{m, now})
		case !now.saysTheSame(stored):
			statuses = append(statuses, memberReport{m, now})
		}
	}
	return standings, statuses
}

// renew writes the reports before the revision, so whoever reads the new revision then finds them.
func (p *pulse) renew(ctx context.Context, standings []memberReport) error {
	revise := p.owesRevision.Swap(false) || len(standings) > 0
	err := p.store(ctx, standings)
	if err == nil {
		err = p.touch(ctx, revise)
	}
	if err != nil && revise {
		p.owesRevision.Store(true)
	}
	return err
}

func (p *pulse) store(ctx context.Context, reports []memberReport) error {
	if err := p.writeReports(ctx, reports); err != nil {
		return err
	}
	for _, row := range reports {
		p.stored[row.member] = row.report
	}
	return nil
}

func (p *pulse) spendStatusWrite() bool {
	now := time.Now()
	if p.statusSpent.Before(now) {
		p.statusSpent = now
	}
	if p.statusSpent.Sub(now) > (statusBurst-1)*statusInterval {
		return false
	}
	p.statusSpent = p.statusSpent.Add(statusInterval)
	return true
}

func (p *pulse) readPeers(ctx context.Context, c census, members []*Member) error {
	// A failing member yields if a peer completes messages, which changes no revision.
	needsStatus := slices.ContainsFunc(members, func(m *Member) bool { _, fails := m.failsToHandle(); return fails })
	isRecheck := !p.recheckAt.IsZero() && time.Now().After(p.recheckAt)
	if own := p.peers[p.id]; own == nil || own.revision != c.processes[p.id].revision {
		p.recheckAt, isRecheck = time.Now().Add(livenessTimeout), false
	}
	read, err := p.peers.refresh(ctx, p.registry, c, func(id string, known *peer) bool {
		return id == p.id && isRecheck || needsStatus && time.Since(known.readAt) >= livenessTimeout
	})
	if err != nil || !slices.Contains(read, p.id) {
		return err
	}
	if isRecheck {
		p.recheckAt = time.Time{}
	}
	return p.repair(ctx, members)
}

// repair compares the process's reports, which have just been read, with what it has written. They differ after a
// failover that lost commits, after the process was taken for expired, and if Leave could not delete one. A report that
// stayed behind would lead for as long as the process lives.
func (p *pulse) repair(ctx context.Context, members []*Member) error {
	own := p.peers[p.id].byHandler
	for _, m := range members {
		isStored := func(i Instance) bool { return i.Name == m.instance && p.stored[m].hasStanding(i.Report, i.relay) }
		if !slices.ContainsFunc(own[m.key().handler], isStored) {
			p.stored[m] = snapshot{}
		}
	}
	var departed []rowKey
	for _, instances := range own {
		for _, i := range instances {
			if !p.has(i.Name) {
				departed = append(departed, i.key())
			}
		}
	}
	if len(departed) > 0 {
		p.owesRevision.Store(true)
	}
	return p.registry.deleteRows(ctx, reportsTable, departed)
}

// liveness is a row of process_heartbeats.
type liveness struct {
	revision int64
	age      time.Duration
}

// census is what one query tells about all processes.
type census struct {
	processes       map[string]liveness
	hasExpired      bool
	hasInstanceRows bool // handler_instances is not empty.
}

// takeCensus also measures the database's clock. It must follow a write of this process's row.
func (r *Registry) takeCensus(ctx context.Context) (census, error) {
	db, d := r.config.DB, r.config.DB.Dialect
	c := census{processes: map[string]liveness{}}
	query := "SELECT process, revision, " + d.Age("seen_at") + ", " + d.Epoch(d.FromNow(0)) +
		", EXISTS (SELECT 1 FROM {handler_instances}) FROM {process_heartbeats}"
	sentAt, isFirst := time.Now(), true
	rows, err := db.QueryContext(ctx, db.Bind(query))
	err = sqldb.EachRow(rows, err, func() error {
		var id string
		var revision, ageMicros, nowMicros int64
		if err := rows.Scan(&id, &revision, &ageMicros, &nowMicros, &c.hasInstanceRows); err != nil {
			return err
		}
		if isFirst {
			r.noteClock(sentAt, time.UnixMicro(nowMicros).Truncate(time.Millisecond))
			isFirst = false
		}
		if age := time.Duration(ageMicros) * time.Microsecond; age > crashRetention {
			c.hasExpired = true
		} else {
			c.processes[id] = liveness{revision, age}
		}
		return nil
	})
	return c, err
}

// deleteExpired deletes the processes that crashed long ago. One that was only cut off notices by its new revision.
func (r *Registry) deleteExpired(ctx context.Context) error {
	db := r.config.DB
	err := db.Write(ctx, "DELETE FROM {process_heartbeats} WHERE seen_at < "+db.Dialect.FromNow(-crashRetention))
	if err != nil {
		return err
	}
	return db.Write(ctx, "DELETE FROM {handler_reports} WHERE process NOT IN (SELECT process FROM {process_heartbeats})")
}

// peer is a process, which may be this one, with its members as they were last read.
type peer struct {
	liveness
	byHandler map[string][]Instance
	readAt    time.Time
}

// peers caches handler_reports, by process.
type peers map[string]*peer

// refresh follows a census, and reads the reports of the processes that have changed or that isOutdated selects. It
// returns their ids.
func (all peers) refresh(ctx context.Context, r *Registry, c census, isOutdated func(id string, p *peer) bool) ([]string, error) {
	maps.DeleteFunc(all, func(id string, _ *peer) bool { _, exists := c.processes[id]; return !exists })
	var changed []string
	for id, now := range c.processes {
		if p := all[id]; p == nil || p.revision != now.revision || isOutdated(id, p) {
			changed = append(changed, id)
		} else {
			p.age = now.age
		}
	}
	for chunk := range slices.Chunk(changed, rowsPerWrite) {
		among, args := sqldb.In(chunk)
		instances, err := r.readInstances(ctx, "0 FROM {handler_reports} WHERE process"+among, args...)
		if err != nil {
			return nil, err
		}
		for _, id := range chunk {
			all[id] = &peer{liveness: c.processes[id], byHandler: map[string][]Instance{}, readAt: time.Now()}
		}
		for _, i := range instances {
			if p := all[i.process]; p != nil {
				i.Minutes, i.Warnings = nil, nil // They are most of a report's size, and only operators need them.
				p.byHandler[i.Handler] = append(p.byHandler[i.Handler], i)
			}
		}
	}
	return changed, nil
}

// appendInstances appends the instances of a handler, which is given as it is stored.
func (all peers) appendInstances(to []Instance, handler string) []Instance {
	for _, p := range all {
		for _, i := range p.byHandler[handler] {
			i.Age = p.age
			to = append(to, i)
		}
	}
	return to
}
