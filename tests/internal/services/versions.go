package services

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
)

var versionSyntax = regexp.MustCompile(`^\d+(\.\d+)*$`)

// fromSid lists the versions that come from Debian sid, because conda-forge lacks them.
var fromSid = []Name{"amqp4@4.3", "mariadb@11.8"}

// Server returns the name without its version.
func (n Name) Server() Name {
	server, _, _ := strings.Cut(string(n), "@")
	return Name(server)
}

func (n Name) version() string {
	_, version, _ := strings.Cut(string(n), "@")
	return version
}

// versionVariable tells tests which version the shared instance has, so that throw-away instances get the same.
func versionVariable(server Name) string {
	if server == Standby {
		server = Postgres
	}
	if server == MySQLGroupMember {
		server = MySQL
	}
	if server.isKafka() {
		server = Kafka
	}
	return "TEST_" + strings.ToUpper(string(server)) + "_VERSION"
}

func (n Name) withChosenVersion() Name {
	version := os.Getenv(versionVariable(n.Server()))
	if version == "" || n.version() != "" {
		return n
	}
	return n + "@" + Name(version)
}

// id returns the name with the chosen version, if there is one.
func (def *definition) id() Name {
	if def.version == "" {
		return def.name
	}
	return def.name + "@" + Name(def.version)
}

// define returns the definition of a server, restricted to the version that name ends in.
func define(name Name) (*definition, error) {
	all := slices.Concat(definitions, clustered)
	i := slices.IndexFunc(all, func(def *definition) bool { return def.name == name.Server() })
	if i < 0 {
		return nil, fmt.Errorf("services: unknown server %q: use one of %v", name, All())
	}
	def := *all[i]
	if name == def.name {
		return &def, nil
	}
	def.version = name.version()
	if def.name.isKafka() {
		return &def, def.chooseKafka()
	}
	if def.queryVersion == nil || !versionSyntax.MatchString(def.version) {
		return nil, fmt.Errorf("services: %q: only SQL databases, RabbitMQ and Kafka take a version, as in postgres@14", name)
	}
	def.software.accepts = `^\S+ +(Ver |\(PostgreSQL\) )?` + regexp.QuoteMeta(def.version) + `\b`
	switch {
	case slices.Contains(fromSid, name):
		def.software.conda, def.software.sid = nil, true
	case def.software.conda != nil:
		pkg, _, _ := strings.Cut(def.software.conda[0], "=")
		def.software.conda = []string{pkg + "=" + def.version}
	}
	return &def, nil
}

// checkVersion asks the running server whether it has the chosen version. Debian sid moves on without notice. Kafka
// needs no check, since its jars are downloaded by their exact version.
func (in *Instance) checkVersion(ctx context.Context) error {
	if in.def.version == "" || in.def.queryVersion == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, in.def.limit)
	defer cancel()
	version, err := in.def.queryVersion(ctx, in.Value())
	if err != nil {
		return fmt.Errorf("services: query the version of %s: %w", in.def.id(), err)
	}
	if !regexp.MustCompile(`^` + regexp.QuoteMeta(in.def.version) + `\b`).MatchString(version) {
		return fmt.Errorf("services: %s was requested, but its source provides %s", in.def.id(), version)
	}
	return nil
}
