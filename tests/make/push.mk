# The parts of make test-all that CI runs for each push. The other parts are left to make nightly.

.PHONY: test-mariadb test-race test-faults

# The library's packages whose tests create databases. The target fails if it finds none.
DATABASE_PACKAGES = $$(go list -f '{{.ImportPath}} {{.TestImports}} {{.XTestImports}}' ./... | awk '/testutil\/testdb/ { print $$1 }')

## test-mariadb: the library's tests on MariaDB, which make test leaves out
# With these flags, go test reuses the binaries that make test has linked. The slowest package starts first.
test-mariadb:
	packages=$(DATABASE_PACKAGES) && test -n "$$packages" && TEST_ONLY_SERVERS=$(MYSQL) $(SERVICES) run $(MYSQL) -- \
		$(GOTEST) -p $$((2 * $(JOBS))) -o .services/bin/ -ldflags='-s -w' ./middleware $$packages

# The packages whose goroutines run in a service, except middleware and core.
RACE_PACKAGES = ./middleware/telemetry ./ordering/... $(addprefix ./deduplicator/,ledger redisstore) \
	$(addprefix ./internal/,async core/limiter drain engine/... prefetch routerbind scheduler sqldb/...) \
	$(addprefix ./internal/tables/,membership outbox poll storejobs)

# All tests of middleware and core would take the race detector longer than the other packages together. So a push selects
# those about concurrency by their names, and skips the ledger's exhaustive test.
RACE_TESTS = Concurren|AtOnce|Parallel|Race|Instances|Group|Batch|Chain|Lane|Goroutine|Relay|Outbox|Breaker
RACE_TESTS := $(RACE_TESTS)|Shutdown|HandOver|Rebalance|Abandon|Hang|Deadlock|LongLock|Patient|Session|Shortcut
RACE_SKIP  = ^TestLedgerAgreesWithTheProvider

## test-race: the race detector on the packages with goroutines, on SQLite and the brokers
# The tests of middleware cover the engine. Core also runs on PostgreSQL, because it has goroutines for that database alone.
test-race:
	status=0; \
	TEST_ONLY_SERVERS=sqlite,redis,amqp,kafka $(SERVICES) run redis amqp kafka -- \
		$(GOTEST) -p $(JOBS) $(RACE) -skip '$(RACE_SKIP)' $(RACE_PACKAGES) || status=1; \
	TEST_ONLY_SERVERS=sqlite $(GOTEST) $(RACE) -run '$(RACE_TESTS)' ./middleware || status=1; \
	TEST_ONLY_SERVERS=sqlite,postgres $(SERVICES) run postgres -- \
		$(GOTEST) $(RACE) -run '$(RACE_TESTS)' ./internal/core && exit $$status

# go test succeeds if -run matches nothing. So $(call expect,N,PATTERN) reads its verbose output, and fails unless N
# tests whose lines match the pattern have passed.
expect = awk '/$(2)/ && /--- PASS/ { passed++ } !/^=== / { print; fflush() } \
	END { if (passed != $(1)) print "FAIL: " passed + 0 " of the $(1) selected tests have passed"; exit passed != $(1) }'

## test-faults: the simulator, the model, dying workers, and the accounting of the README's set-up on each broker
# TestWeakerRules only checks that the mutation patches apply. Only the long form of the accounting has that set-up.
test-faults: SHELL = /bin/bash -o pipefail
test-faults:
	status=0; \
	$(SERVICES) run postgres $(MYSQL) -- $(GOTEST) -p $(JOBS) ./tests/system/sim ./tests/model || status=1; \
	$(SERVICES) run postgres $(MYSQL) amqp kafka -- $(GOTEST) -v ./tests/system \
		-run '^(TestAWorkerDiesAtEachMoment|TestWeakerRules)$$' | $(call expect,2,^---) || status=1; \
	TEST_LONG=1 $(SERVICES) run postgres amqp4 kafka -- $(GOTEST) -v ./tests/system/accounting \
		-run '^TestEveryMessageIsAccountedFor$$/^(amqp4|kafka),readme-clients,readme$$' | $(call expect,2,readme) && exit $$status
