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
	reportsTable = "{handler_reports}"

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
	all, err := r.protocol().instances(ctx, where, args...)
	if err != nil {
		return nil, err
	}
	slices.SortFunc(all, func(a, b Instance) int {
		return cmp.Or(strings.Compare(a.Handler, b.Handler), strings.Compare(a.Name, b.Name))
	})
	return all, nil
}

func isExpired(i Instance) bool { return i.Age > crashRetention }

// readInstances completes a query of either table with ageAndSource: an expression for the age, and all that follows it.
func (r *Registry) readInstances(ctx context.Context, ageAndSource string, args ...any) ([]Instance, error) {
	db := r.config.DB
	now := time.Now().Add(r.config.ClockOffset())
	rows, err := db.QueryContext(ctx, db.Bind("SELECT consumer_name, instance, service, topic, report, "+ageAndSource), args...)
	return sqldb.Collect(rows, err, func(scan sqldb.Scan) (i Instance, err error) {
		var report []byte
		var micros int64
		err = scan(&i.Handler, &i.Name, &i.Service, &i.Topic, &report, &micros)
		stored := decodeReport(report, now)
		i.Report, i.relay, i.process = stored.Report, stored.Relay, stored.Process
		i.Age = time.Duration(micros) * time.Microsecond
		return i, err
	})
}
