package core

import (
	"context"
	"strings"
	"time"

	"github.com/watermillidempotent/watermill-idempotent/internal/sqldb"
)

// Backlog is what the tables hold of one handler or [Outbox].
type Backlog struct {
	Handler   string
	Held      map[Reason]int64 // always with Failed, so that whoever compares sees it begin
	HeldAge   time.Duration    // of the message that is held for longest; 0 if there is none
	Outputs   int64            // that are not sent yet
	OutputAge time.Duration    // of the one that is stored for longest; 0 if there is none
}

// Backlogs returns the backlog of each handler and outbox whose background work this process
// does. So of several instances one asks the database.
func (s *Store) Backlogs(ctx context.Context) ([]Backlog, error) {
	var all []Backlog
	var names []any
	place := map[string]int{}
	for _, m := range s.registry.Members() {
		name := sqldb.EncodeKey(m.Handler())
		if _, again := place[name]; m.IsLeader() && !again {
			place[name] = len(all)
			names, all = append(names, name), append(all, Backlog{Handler: m.Handler(), Held: map[Reason]int64{Failed: 0}})
		}
	}
	if len(all) == 0 {
		return nil, nil
	}
	of := " WHERE consumer_name IN (?" + strings.Repeat(", ?", len(names)-1) + ") GROUP BY consumer_name"
	rows, err := s.db.QueryContext(ctx, s.db.Bind("SELECT consumer_name, reason, COUNT(*), "+s.db.Dialect.Age("MIN(held_at)")+" FROM {held_messages}"+of+", reason"+
		" UNION ALL SELECT consumer_name, '', COUNT(*), "+s.db.Dialect.Age("MIN(stored_at)")+" FROM {output_messages}"+of), append(names, names...)...)
	err = sqldb.EachRow(rows, err, func() error {
		var name string
		var reason Reason
		var count, micros int64
		if err := rows.Scan(&name, &reason, &count, &micros); err != nil {
			return err
		}
		b, age := &all[place[name]], time.Duration(micros)*time.Microsecond
		if reason == "" {
			b.Outputs, b.OutputAge = count, age
		} else {
			b.Held[reason], b.HeldAge = count, max(b.HeldAge, age)
		}
		return nil
	})
	return all, err
}
