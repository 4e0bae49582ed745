# The settings that all targets share.

SERVICES = go run ./tests/services
PACKAGES = ./... ./examples/... ./examples/querylayers/... ./tests/...
SERVERS  = postgres $(MYSQL) amqp amqp4 kafka redis chromium
MODULES  = . examples examples/querylayers tests

# conda-forge has no MariaDB. Where it is neither installed nor given, MySQL stands in for that dialect.
HAS_MARIADB := $(or $(TEST_MARIADB_DSN),$(shell PATH="$$PATH:/usr/sbin"; command -v mariadbd))
MYSQL ?= $(if $(HAS_MARIADB),mariadb,mysql)
ifeq ($(MYSQL),mysql)
export TEST_MATRIX ?= mysql
endif

# This module is outside the workspace, because the clouds' SDKs are slow to compile.
CLOUD = tests/broker/cloud

# The packages of make compat.
COMPAT = ./tests/compat ./tests/compat/legacy/... ./tests/compat/shop/...

# A missing server is a failure, except for make test-all outside CI, which lists what it skipped.
REQUIRE = 1
test-all: REQUIRE = $(filter-out false 0,$(CI))
ifeq ($(origin TEST_REQUIRE_SERVERS),undefined)
export TEST_REQUIRE_SERVERS = $(REQUIRE)
endif

# Most tests wait for a server or a timer, so more run at once than there are processors. The lint targets run vet.
PARALLEL     = 6
TIMEOUT      = 20m
GOTEST_FLAGS = -count=1 -vet=off -parallel $(PARALLEL) -timeout $(TIMEOUT) $(TESTFLAGS)
GOTEST       = go test $(GOTEST_FLAGS)

# How many packages run at once. More than there are processors only starves tests that wait with a timeout.
JOBS ?= $(shell getconf _NPROCESSORS_ONLN)

# SQLite's translated C code takes several times as long with the race detector and its pointer checks. Its data is outside
# Go's heap, where the detector does not look. The driver around that code is still checked for races.
RACE = -race -gcflags=modernc.org/...=-d=checkptr=0 $(foreach p,libc memory sqlite/lib,-gcflags=modernc.org/$p=-race=false)
