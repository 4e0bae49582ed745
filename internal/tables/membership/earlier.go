package membership

import (
	"context"
	"slices"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// This file supports earlier instances: those of a release before schema step 5, and those whose store lacks that step.
// They know only the table handler_instances, where they renew a row for each member every second.
//
// To end that support, delete this file, use [processProtocol] in place of [Registry.protocol], and remove what no longer
// compiles. [Role.hasEarlierPeer] is then always false, and can go too.

const instancesTable = "{handler_instances}"

// protocol returns how this registry's members send heartbeats. No other code chooses between the protocols.
func (r *Registry) protocol() protocol {
	if r.config.HasProcesses() {
		return mirroringProtocol{processProtocol{r}}
	}
	return earlierProtocol{r}
}

// earlierProtocol is the protocol of an earlier instance.
type earlierProtocol struct{ *Registry }

func (r earlierProtocol) announce(ctx context.Context, m *Member) error {
	return r.writeRows(ctx, []*Member{m})
}

func (r earlierProtocol) greet(context.Context, *Member, []Instance) error { return nil }

func (r earlierProtocol) withdraw(ctx context.Context, m *Member) {
	_ = r.deleteRows(ctx, instancesTable, []rowKey{m.key()})
}

func (r earlierProtocol) heartbeats(*Member) func(context.Context, []*Member) error {
	return func(ctx context.Context, members []*Member) error {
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
			m.observe(byHandler[m.key().handler], sentAt)
		}
		r.syncClock(ctx)
		return nil
	}
}

func (r earlierProtocol) instances(ctx context.Context, where string, args ...any) ([]Instance, error) {
	return r.readRows(ctx, where, args...)
}

// writeRows inserts or refreshes the members' rows of handler_instances.
func (r *Registry) writeRows(ctx context.Context, members []*Member) error {
	db := r.config.DB
	row := "(?, ?, ?, ?, ?, " + db.Dialect.Now() + ")"
	for chunk := range slices.Chunk(members, rowsPerWrite) {
		insert := "INSERT INTO {handler_instances} (consumer_name, instance, service, topic, report, seen_at) VALUES " +
			repeated(row, ", ", len(chunk))
		var args []any
		for _, m := range chunk {
			report, err := m.snapshot().encode()
			if err != nil {
				return err
			}
			args = append(args, sqldb.EncodeKey(m.handler), m.instance, r.config.Service, m.topic, report)
		}
		upsert := db.Upsert(insert, "consumer_name, instance", "seen_at = new.seen_at, report = new.report", "")
		if err := db.Write(ctx, upsert, args...); err != nil {
			return err
		}
	}
	return nil
}

// readRows reads handler_instances, and deletes expired rows if it meets any.
func (r *Registry) readRows(ctx context.Context, where string, args ...any) ([]Instance, error) {
	db := r.config.DB
	instances, err := r.readInstances(ctx, db.Dialect.Age("seen_at")+" FROM {handler_instances}"+where, args...)
	if err != nil || !slices.ContainsFunc(instances, isExpired) {
		return instances, err
	}
	_, err = db.ExecContext(ctx, db.Bind("DELETE FROM {handler_instances} WHERE seen_at < "+db.Dialect.FromNow(-crashRetention)))
	// An operator's database role may be read-only, and the deletion is optional.
	if sqldb.PermissionDenied(err) {
		err = nil
	}
	return slices.DeleteFunc(instances, isExpired), err
}

// mirroringProtocol is [processProtocol] with support for earlier instances. While one of them is alive, each process
// keeps a row in handler_instances for each of its members: a mirror. A mirror names its process, or two current
// instances would take each other's mirrors for earlier instances and keep them for ever. Mirrors are deleted
// afterwards, because the next earlier instance would take them for crashes.
type mirroringProtocol struct{ processProtocol }

func (r mirroringProtocol) greet(ctx context.Context, m *Member, instances []Instance) error {
	if !slices.ContainsFunc(instances, needsMirror) {
		return nil
	}
	return m.process.mirror(ctx, []*Member{m})
}

func (r mirroringProtocol) instances(ctx context.Context, where string, args ...any) ([]Instance, error) {
	rows, err := r.readRows(ctx, where, args...)
	if err != nil {
		return nil, err
	}
	current, err := r.processProtocol.instances(ctx, where, args...)
	return append(slices.DeleteFunc(rows, isMirror), current...), err
}

// hasInstanceRows is a column of the query for live processes, so that an empty table costs no further statement.
const hasInstanceRows = "EXISTS (SELECT 1 FROM {handler_instances})"

// isMirror reports whether a row of handler_instances was written by a current process, and not by an earlier instance.
func isMirror(i Instance) bool { return i.process != "" }

func needsMirror(i Instance) bool { return i.process == "" && i.Alive() }

func (p *process) mirror(ctx context.Context, members []*Member) error {
	p.hasMirrored.Store(true)
	return p.registry.writeRows(ctx, members)
}

func (p *process) deleteMirror(ctx context.Context, m *Member) {
	if p.hasMirrored.Load() {
		earlierProtocol{p.registry}.withdraw(ctx, m)
	}
}

// syncMirrors writes or deletes the process's mirrors, and returns the earlier instances, by handler.
func (p *process) syncMirrors(ctx context.Context, live liveProcesses, members []*Member) (map[string][]Instance, error) {
	if !live.hasInstanceRows {
		return nil, nil
	}
	rows, err := p.registry.readRows(ctx, "")
	if err != nil {
		return nil, err
	}
	isNeeded := slices.ContainsFunc(rows, needsMirror)
	earlier := map[string][]Instance{}
	var obsolete []rowKey
	for _, row := range rows {
		switch {
		case !isMirror(row):
			earlier[row.Handler] = append(earlier[row.Handler], row)
		case row.process == p.id && (!isNeeded || !p.has(row.Name)):
			obsolete = append(obsolete, row.key())
		}
	}
	if isNeeded {
		if err := p.mirror(ctx, members); err != nil {
			return nil, err
		}
	}
	return earlier, p.registry.deleteRows(ctx, instancesTable, obsolete)
}
