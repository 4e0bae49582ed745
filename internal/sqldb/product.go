package sqldb

import (
	"context"
	"database/sql"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// ProductName names a database engine. Several share one [Dialect].
type ProductName string

// The engines that the tests run on.
const (
	PostgreSQLServer ProductName = "PostgreSQL"
	MySQLServer      ProductName = "MySQL"
	MariaDBServer    ProductName = "MariaDB"
	SQLiteLibrary    ProductName = "SQLite"
)

// The engines that present themselves as PostgreSQL or MySQL, and are untested.
const (
	OceanBase  ProductName = "OceanBase"
	TiDB       ProductName = "TiDB"
	Vitess     ProductName = "Vitess"
	YugabyteDB ProductName = "YugabyteDB"
)

// Clustering names the extension or plugin that makes a server the node of a cluster.
type Clustering string

// The kinds of cluster.
const (
	Citus            Clustering = "Citus"
	Galera           Clustering = "Galera"
	GroupReplication Clustering = "Group Replication"
)

// Product is the engine behind a pool, as [Identify] found it.
type Product struct {
	Name    ProductName
	Version string // For an engine that imitates another, the whole reported string, which has the versions of both.

	Cluster        Clustering // Empty for a single server, or one with plain replicas.
	ClusterVersion string     // Citus only.
}

// ProductOf returns the engine of db.
func ProductOf(db *Database) Product { return db.product }

// IsCitus reports whether the database has the Citus extension, wherever the store's tables are. An operator can
// distribute them while the store is open.
func IsCitus(db *Database) bool { return db.product.Cluster == Citus }

// String returns the names and versions, such as "PostgreSQL 17.5 with Citus 13.2-1".
func (p Product) String() string {
	if p.Cluster == "" {
		return string(p.Name) + " " + p.Version
	}
	return strings.TrimSpace(string(p.Name) + " " + p.Version + " with " + string(p.Cluster) + " " + p.ClusterVersion)
}

// release is the major and minor number of a version.
type release [2]int

const anyMinor = 1 << 16

// testedReleases has the oldest and the newest release of each engine that docs/operations/databases.md lists.
var testedReleases = map[ProductName]struct{ oldest, newest release }{
	PostgreSQLServer: {release{14, 0}, release{18, anyMinor}},
	MySQLServer:      {release{8, 0}, release{9, anyMinor}},
	MariaDBServer:    {release{10, 11}, release{11, 8}},
	SQLiteLibrary:    {release{3, 41}, release{3, anyMinor}},
}

var versionNumber = regexp.MustCompile(`(\d+)(?:\.(\d+))?(?:\.\d+)?`)

// Tested reports whether the tests run on this engine, and its version lies within those that they run on.
func (p Product) Tested() bool {
	tested, known := testedReleases[p.Name]
	numbers := versionNumber.FindStringSubmatch(p.Version)
	if !known || numbers == nil {
		return false
	}
	major, _ := strconv.Atoi(numbers[1])
	minor, _ := strconv.Atoi(numbers[2]) // A beta of PostgreSQL has no minor number.
	found := []int{major, minor}
	return slices.Compare(found, tested.oldest[:]) >= 0 && slices.Compare(found, tested.newest[:]) <= 0
}

// Identify asks the server for its dialect and its engine, and notes both in db.
func Identify(ctx context.Context, db *Database) (err error) {
	db.Dialect, err = DialectOf(ctx, db.DB)
	if err != nil {
		return err
	}
	switch db.Dialect {
	case PostgreSQL:
		db.product, err = identifyPostgres(ctx, db.DB)
	case MySQL:
		db.product, err = identifyMySQL(ctx, db.DB)
	case SQLite:
		db.product.Name = SQLiteLibrary
		err = db.QueryRowContext(ctx, "SELECT sqlite_version()").Scan(&db.product.Version)
	}
	return err
}

func identifyPostgres(ctx context.Context, db *sql.DB) (Product, error) {
	var banner string
	var citus sql.NullString
	const query = "SELECT version(), (SELECT extversion FROM pg_extension WHERE extname = 'citus')"
	if err := db.QueryRowContext(ctx, query).Scan(&banner, &citus); err != nil {
		return Product{}, err
	}
	version, _, _ := strings.Cut(strings.TrimPrefix(banner, "PostgreSQL "), " ")
	product := recognize(PostgreSQLServer, version)
	if citus.Valid {
		product.Cluster, product.ClusterVersion = Citus, citus.String
	}
	return product, nil
}

func identifyMySQL(ctx context.Context, db *sql.DB) (Product, error) {
	var version string
	if err := db.QueryRowContext(ctx, "SELECT version()").Scan(&version); err != nil {
		return Product{}, err
	}
	found, err := Variables(ctx, db, "version", "wsrep_on", "group_replication_group_name")
	if err != nil {
		return Product{}, err
	}
	product := recognize(MySQLServer, version)
	// Check the variable as well as version(), because a proxy may answer one of the two itself, in place of the server.
	if product.Name == MySQLServer && found["version"] != "" {
		product = recognize(MySQLServer, found["version"])
	}
	switch {
	case found["wsrep_on"] == "ON":
		product.Cluster = Galera
	case found["group_replication_group_name"] != "":
		product.Cluster = GroupReplication
	}
	return product, nil
}

// imitators has the marker, in lower case, that each engine adds to the PostgreSQL or MySQL version that it reports.
var imitators = map[ProductName]string{OceanBase: "-oceanbase", TiDB: "-tidb", Vitess: "-vitess", YugabyteDB: "-yb-"}

// recognize identifies an engine by its version string. If the string has no known marker, the engine is usual.
func recognize(usual ProductName, version string) Product {
	for name, mark := range imitators {
		if strings.Contains(strings.ToLower(version), mark) {
			return Product{Name: name, Version: version}
		}
	}
	if strings.Contains(version, "MariaDB") {
		usual = MariaDBServer
	}
	return Product{Name: usual, Version: versionNumber.FindString(version)}
}

// The coordinator of Citus passes each statement on a distributed schema to one worker, within these limits:
//
//   - An UPDATE may call no volatile function, such as [Dialect.Now], and may read no clock inside a CASE. It may
//     pass a column only to an immutable function.
//   - An INSERT may have no subquery.
//   - INSERT ... SELECT ... ON CONFLICT counts the rows that it has selected. It also makes the commit two-phase, after
//     which a worker that restarts hides the transaction's rows until the coordinator has recovered it.
//   - Settings and advisory locks stay on the coordinator.

// Conditional wraps a CASE that reads the clock, for the SET of an UPDATE. Citus accepts one only in a subquery.
func Conditional(db *Database, expression string) string {
	if !IsCitus(db) {
		return expression
	}
	return "(SELECT " + expression + ")"
}

// SetLocal returns PostgreSQL's statement for a setting that lasts until the end of the transaction, such as
// "lock_timeout = '1s'". On Citus it reaches the workers, where the statements run.
func SetLocal(db *Database, setting string) string {
	if !IsCitus(db) {
		return "SET LOCAL " + setting
	}
	const propagation = "SET LOCAL citus.propagate_set_commands"
	return propagation + " = 'local'; SET LOCAL " + setting + "; " + propagation + " TO DEFAULT"
}

// ValuesClause takes the place of a SELECT from [Dialect.From] in an INSERT on Citus. It repeats template, such as
// "(?, ?)", for each row in the order of the keys, and collects the rows' arguments. Rows must not be empty.
func ValuesClause(rows []Row, template string, argsOf func(Row) []any) (clause string, args []any) {
	for _, row := range inOrder(rows) {
		args = append(args, argsOf(row)...)
	}
	return "VALUES " + template + strings.Repeat(", "+template, len(rows)-1), args
}

// WorkerFailure reports whether the coordinator of Citus may have lost its connection to a worker. It passes on the
// last error of a worker that shuts down, and reports some lost connections as internal errors.
func WorkerFailure(err error) bool {
	// connection_failure, admin_shutdown, crash_shutdown, cannot_connect_now, internal_error
	return hasState(err, "08006", "57P01", "57P02", "57P03", "XX000")
}
