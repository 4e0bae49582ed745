package services

import (
	"slices"
	"syscall"
)

// Servers that belong to others. [NewInstance] alone starts them.
const (
	Standby   Name = "standby"   // of a PostgreSQL, until it is told SELECT pg_promote()
	PgBouncer Name = "pgbouncer" // before a PostgreSQL, in transaction mode
	Galera    Name = "galera"    // a node of MariaDB; the first one belongs to none

	MariaDBSource Name = "mariadb-source" // a MariaDB with a binary log, and no replica
)

var clustered = []*definition{standby(), {
	name: PgBouncer, limit: postgres.limit, value: postgres.value, ports: 1, probe: probePostgres,
	software: software{programs: []string{"pgbouncer"}, debian: "pgbouncer"},
	user:     postgres.user, process: "pgbouncer", stop: syscall.SIGINT,
	files: func(in *Instance) map[string]string {
		return map[string]string{
			"users.txt": `"postgres" ""`,
			"pgbouncer.ini": "[databases]\n* = host=127.0.0.1 port=" + in.others[0].port(0) +
				"\n[pgbouncer]\npool_mode = transaction\nauth_type = trust\nauth_file = " + in.path("users.txt") +
				"\nlisten_addr = 127.0.0.1\nlisten_port = " + in.port(0) + "\nunix_socket_dir =\n",
		}
	},
	command: func(in *Instance) []string { return []string{in.at.find("pgbouncer"), in.path("pgbouncer.ini")} },
}, galera(), mariadbSource(), mysqlGroupMember(), securedKafka(), expiringKafka(), patientKafka()}

var postgres, mariadb = definitions[0], definitions[1]

func standby() *definition {
	def := *postgres
	def.name = Standby
	def.init = func(in *Instance) []string {
		return []string{in.at.find("pg_basebackup"), "-h", "127.0.0.1", "-p", in.others[0].port(0), "-U", "postgres", "-R", "-c", "fast", "-D", in.data()}
	}
	return &def
}

func galera() *definition {
	def := *mariadb
	def.name, def.user, def.ports = Galera, "mysql", 4 // clients, the group, what a node has missed, all data
	def.software.programs = slices.Concat(def.software.programs, []string{"libgalera_smm.so", "rsync"})
	def.software.debian += " galera-4 rsync"
	def.command = func(in *Instance) []string {
		group := "gcomm://"
		for _, other := range in.others {
			group += "127.0.0.1:" + other.port(1)
		}
		return mysqlCommand(in, in.at.find("mariadbd"), "--innodb-buffer-pool-size=128M",
			"--binlog-format=ROW", "--innodb-autoinc-lock-mode=2",
			"--wsrep-on=ON", "--wsrep-provider="+in.at.find("libgalera_smm.so"), "--wsrep-node-address=127.0.0.1", "--wsrep-cluster-address="+group,
			"--wsrep-sst-method=rsync", "--wsrep-sst-receive-address=127.0.0.1:"+in.port(3),
			"--wsrep-provider-options=gmcast.listen_addr=tcp://127.0.0.1:"+in.port(1)+";ist.recv_addr=127.0.0.1:"+in.port(2))
	}
	return &def
}

func mariadbSource() *definition {
	def := *mariadb
	def.name = MariaDBSource
	def.command = func(in *Instance) []string {
		return mysqlCommand(in, in.at.find("mariadbd"), "--innodb-buffer-pool-size=128M", "--log-bin", "--server-id=1")
	}
	return &def
}
