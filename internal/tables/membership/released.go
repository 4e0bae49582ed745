package membership

// These methods are reachable through deduplicator.Store, so released programs may call them.

// Leads reports whether this instance is the leader.
//
// Deprecated: Use [Member.IsLeader].
func (m *Member) Leads() bool { return m.IsLeader() }

// Careful reports whether an instance has crashed recently.
//
// Deprecated: Use [Member.RecentCrash].
func (m *Member) Careful() bool { return m.RecentCrash() }

// Away reports whether the database is unavailable.
//
// Deprecated: Use [Member.DatabaseUnavailable].
func (m *Member) Away() bool { return m.DatabaseUnavailable() }
