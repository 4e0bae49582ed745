package membership

import (
	"context"
	"database/sql"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

const (
	rowsPerWrite = 100 // It keeps a heartbeat within the limits on parameters and packet size.
	leaveTimeout = 2 * time.Second
)

// writeRows inserts or refreshes the rows of members.
func (r *Registry) writeRows(ctx context.Context, members []*Member) error {
	db := r.config.DB
	row := "(?, ?, ?, ?, ?, " + db.Dialect.Now() + ")"
	for chunk := range slices.Chunk(members, rowsPerWrite) {
		insert := "INSERT INTO {handler_instances} (consumer_name, instance, service, topic, report, seen_at) VALUES " +
			row + strings.Repeat(", "+row, len(chunk)-1)
		var args []any
		for _, m := range chunk {
			report, err := json.Marshal(storedReport{m.report(), m.role.report()})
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

// deleteRow deletes a member's row, even if ctx is cancelled. If that fails, the row expires like that of a crash.
func (r *Registry) deleteRow(ctx context.Context, m *Member) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), leaveTimeout)
	defer cancel()
	_ = r.config.DB.Write(ctx, "DELETE FROM {handler_instances} WHERE consumer_name = ? AND instance = ?",
		sqldb.EncodeKey(m.handler), m.instance)
}

// Instances returns the instances of all handlers and outboxes, including those that crashed in the last ten minutes.
func (r *Registry) Instances(ctx context.Context) ([]Instance, error) {
	rows, err := r.config.DB.QueryContext(ctx, r.selectInstances(""))
	if err != nil {
		return nil, err
	}
	return r.scanInstances(ctx, rows)
}

// InstancesOf is [Registry.Instances] for one handler.
func (r *Registry) InstancesOf(ctx context.Context, handler string) ([]Instance, error) {
	rows, err := r.config.DB.QueryContext(ctx, r.selectInstances(" WHERE consumer_name = ?"), sqldb.EncodeKey(handler))
	if err != nil {
		return nil, err
	}
	return r.scanInstances(ctx, rows)
}

func (r *Registry) selectInstances(where string) string {
	db := r.config.DB
	return db.Bind("SELECT consumer_name, instance, service, topic, report, " + db.Dialect.Age("seen_at") +
		" FROM {handler_instances}" + where + " ORDER BY consumer_name, instance")
}

// scanInstances reads and closes rows, and deletes expired rows if it meets any.
func (r *Registry) scanInstances(ctx context.Context, rows *sql.Rows) ([]Instance, error) {
	var instances []Instance
	anyExpired := false
	err := sqldb.EachRow(rows, nil, func() error {
		var i Instance
		var report []byte
		var micros int64
		if err := rows.Scan(&i.Handler, &i.Name, &i.Service, &i.Topic, &report, &micros); err != nil {
			return err
		}
		var stored storedReport
		_ = json.Unmarshal(report, &stored) // Another version may use another format.
		i.Report, i.relay = stored.Report, stored.Relay
		i.Age = time.Duration(micros) * time.Microsecond
		if i.Age > crashRetention {
			anyExpired = true
		} else {
			instances = append(instances, i)
		}
		return nil
	})
	if err != nil || !anyExpired {
		return instances, err
	}
	db := r.config.DB
	_, err = db.ExecContext(ctx, db.Bind("DELETE FROM {handler_instances} WHERE seen_at < "+db.Dialect.FromNow(-crashRetention)))
	if sqldb.PermissionDenied(err) { // An operator's role may only read.
		return instances, nil
	}
	return instances, err
}
