package membership

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	instancesTable = "{handler_instances}"
	reportsTable   = "{handler_reports}"

	rowsPerWrite = 100 // It keeps a statement within the limits on parameters and packet size.
	leaveTimeout = 2 * time.Second
)

// rowKey is the primary key of both tables that have a row for each member.
type rowKey struct{ handler, instance string }

func (m *Member) key() rowKey  { return rowKey{sqldb.EncodeKey(m.handler), m.instance} }
func (i Instance) key() rowKey { return rowKey{i.Handler, i.Name} }

// repeated returns n times part, with a separator between them.
func repeated(part, separator string, n int) string {
	return part + strings.Repeat(separator+part, n-1)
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

func (r *Registry) deleteRows(ctx context.Context, table string, keys []rowKey) error {
	for chunk := range slices.Chunk(keys, rowsPerWrite) {
		var args []any
		for _, key := range chunk {
			args = append(args, key.handler, key.instance)
		}
		where := repeated("consumer_name = ? AND instance = ?", " OR ", len(chunk))
		if err := r.config.DB.Write(ctx, "DELETE FROM "+table+" WHERE "+where, args...); err != nil {
			return err
		}
	}
	return nil
}

// Instances returns the instances of all handlers and outboxes, including those that crashed in the last ten minutes.
// They are sorted by handler and name.
func (r *Registry) Instances(ctx context.Context) ([]Instance, error) { return r.instances(ctx, "") }

// InstancesOf is [Registry.Instances] for one handler.
func (r *Registry) InstancesOf(ctx context.Context, handler string) ([]Instance, error) {
	return r.instances(ctx, " WHERE consumer_name = ?", sqldb.EncodeKey(handler))
}

func (r *Registry) instances(ctx context.Context, where string, args ...any) ([]Instance, error) {
	all, err := r.readRows(ctx, where, args...)
	if err != nil {
		return nil, err
	}
	if r.config.HasProcesses() {
		reported, err := r.readInstances(ctx, r.config.DB.Dialect.Age("p.seen_at")+
			" FROM {handler_reports} r JOIN {process_heartbeats} p ON p.process = r.process"+where, args...)
		if err != nil {
			return nil, err
		}
		all = append(slices.DeleteFunc(all, isMirror), slices.DeleteFunc(reported, isExpired)...)
	}
	slices.SortFunc(all, func(a, b Instance) int {
		return cmp.Or(strings.Compare(a.Handler, b.Handler), strings.Compare(a.Name, b.Name))
	})
	return all, nil
}

func isExpired(i Instance) bool { return i.Age > crashRetention }

// readRows reads handler_instances, and deletes expired rows if it meets any.
func (r *Registry) readRows(ctx context.Context, where string, args ...any) ([]Instance, error) {
	db := r.config.DB
	instances, err := r.readInstances(ctx, db.Dialect.Age("seen_at")+" FROM {handler_instances}"+where, args...)
	if err != nil || !slices.ContainsFunc(instances, isExpired) {
		return instances, err
	}
	_, err = db.ExecContext(ctx, db.Bind("DELETE FROM {handler_instances} WHERE seen_at < "+db.Dialect.FromNow(-crashRetention)))
	if sqldb.PermissionDenied(err) { // An operator's role may only read.
		err = nil
	}
	return slices.DeleteFunc(instances, isExpired), err
}

// readInstances completes a query of either table with ageAndSource: an expression for the age, and all that follows it.
func (r *Registry) readInstances(ctx context.Context, ageAndSource string, args ...any) ([]Instance, error) {
	db := r.config.DB
	now := time.Now().Add(r.config.ClockOffset())
	var instances []Instance
	rows, err := db.QueryContext(ctx, db.Bind("SELECT consumer_name, instance, service, topic, report, "+ageAndSource), args...)
	err = sqldb.EachRow(rows, err, func() error {
		var i Instance
		var report []byte
		var micros int64
		if err := rows.Scan(&i.Handler, &i.Name, &i.Service, &i.Topic, &report, &micros); err != nil {
			return err
		}
		stored := decodeReport(report, now)
		i.Report, i.relay, i.process = stored.Report, stored.Relay, stored.Process
		i.Age = time.Duration(micros) * time.Microsecond
		instances = append(instances, i)
		return nil
	})
	return instances, err
}

// An instance of an earlier release, or one without schema step 5, reads only handler_instances. While one is alive, each
// process keeps a row there for each of its members: a mirror. Mirrors are deleted afterwards, because the next such
// instance would take them for crashes.

// isMirror applies to a row of handler_instances.
func isMirror(i Instance) bool { return i.process != "" }

func needsMirror(i Instance) bool { return i.process == "" && i.Alive() }

func (p *process) mirror(ctx context.Context, members []*Member) error {
	p.hasMirrored.Store(true)
	return p.registry.writeRows(ctx, members)
}

// syncMirrors writes or deletes the process's mirrors, and returns the instances that have only rows of
// handler_instances, by handler.
func (p *process) syncMirrors(ctx context.Context, members []*Member) (map[string][]Instance, error) {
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
