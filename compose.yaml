# Optional servers for the tests, for systems other than Linux. Nothing starts or finds them automatically:
#
#   docker compose up --detach --wait
#   export TEST_POSTGRES_DSN='postgres://postgres@127.0.0.1:5432/postgres?sslmode=disable'
#   export TEST_MARIADB_DSN='root@tcp(127.0.0.1:3306)/test?parseTime=true'
#   export TEST_AMQP_URL=amqp://guest:guest@127.0.0.1:5672/ TEST_AMQP_MANAGEMENT_URL=http://guest:guest@127.0.0.1:15672
#   export TEST_AMQP4_URL=amqp://guest:guest@127.0.0.1:5673/ TEST_AMQP4_MANAGEMENT_URL=http://guest:guest@127.0.0.1:15673
#   export TEST_KAFKA_BROKERS=127.0.0.1:9092 TEST_REDIS_ADDR=127.0.0.1:6379
#   make test-all
#
# make test-citus takes its cluster from four variables on every system. The last two are shell commands, which get a
# worker's host and port, as the coordinator knows them, as $1 and $2:
#
#   docker compose up --detach --wait citus
#   docker compose exec citus psql -U postgres -c "SELECT citus_set_coordinator_host('citus', 5432)" \
#     -c "SELECT citus_add_node('citus-worker-1', 5432)" -c "SELECT citus_add_node('citus-worker-2', 5432)"
#   export TEST_CITUS_DSN='postgres://postgres@127.0.0.1:5440/postgres?sslmode=disable'
#   export TEST_CITUS_WORKER_DSN='postgres://postgres@127.0.0.1:5441/postgres?sslmode=disable'
#   export TEST_CITUS_KILL='docker compose kill "$1"' TEST_CITUS_START='docker compose start "$1"'
#   make test-citus
x-citus-node: &citus-node
  profiles: [citus]
  image: citusdata/citus:13.2.0
  command: [postgres, -c, wal_level=logical, -c, max_connections=300]
  environment:
    POSTGRES_HOST_AUTH_METHOD: trust
  healthcheck:
    test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
    interval: 1s
    retries: 60

services:
  postgres:
    image: postgres:15
    command: [postgres, -c, max_connections=500]
    environment:
      POSTGRES_HOST_AUTH_METHOD: trust
    ports: ["127.0.0.1:5432:5432"]
    healthcheck:
      # Over TCP: while it initializes, the image answers on the socket alone.
      test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres]
      interval: 1s
      retries: 60

  mariadb:
    image: mariadb:10.11
    command: [mariadbd, --max-connections=500]
    environment:
      MARIADB_ALLOW_EMPTY_ROOT_PASSWORD: "1"
      MARIADB_DATABASE: test
    ports: ["127.0.0.1:3306:3306"]
    healthcheck:
      test: [CMD, healthcheck.sh, --connect, --innodb_initialized]
      interval: 1s
      retries: 90

  amqp:
    image: rabbitmq:3.13-management
    command:
      - sh
      - -c
      - rabbitmq-plugins enable --offline rabbitmq_consistent_hash_exchange rabbitmq_management && exec docker-entrypoint.sh rabbitmq-server
    ports: ["127.0.0.1:5672:5672", "127.0.0.1:15672:15672"]
    healthcheck:
      # As root, an early check would create a cookie that the server cannot read.
      test: [CMD, gosu, rabbitmq, rabbitmq-diagnostics, -q, check_port_connectivity]
      interval: 5s
      timeout: 10s
      retries: 24

  amqp4:
    image: rabbitmq:4.2-management
    command:
      - sh
      - -c
      - rabbitmq-plugins enable --offline rabbitmq_consistent_hash_exchange rabbitmq_management && exec docker-entrypoint.sh rabbitmq-server
    ports: ["127.0.0.1:5673:5672", "127.0.0.1:15673:15672"]
    healthcheck:
      # As root, an early check would create a cookie that the server cannot read.
      test: [CMD, gosu, rabbitmq, rabbitmq-diagnostics, -q, check_port_connectivity]
      interval: 5s
      timeout: 10s
      retries: 24

  kafka:
    image: apache/kafka:4.1.0
    environment:
      KAFKA_NODE_ID: 1
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://127.0.0.1:9092
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@localhost:9093
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: 0
    ports: ["127.0.0.1:9092:9092"]
    healthcheck:
      test: [CMD, /opt/kafka/bin/kafka-broker-api-versions.sh, --bootstrap-server, 127.0.0.1:9092]
      interval: 5s
      timeout: 15s
      retries: 24

  redis:
    image: redis:7
    command: [redis-server, --appendonly, "yes"]
    ports: ["127.0.0.1:6379:6379"]
    healthcheck:
      test: [CMD, redis-cli, ping]
      interval: 1s
      retries: 60

  citus:
    <<: *citus-node
    ports: ["127.0.0.1:5440:5432"]
    depends_on:
      citus-worker-1: {condition: service_healthy}
      citus-worker-2: {condition: service_healthy}

  citus-worker-1:
    <<: *citus-node
    ports: ["127.0.0.1:5441:5432"]

  citus-worker-2: *citus-node
