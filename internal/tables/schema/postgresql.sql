-- step 1
CREATE TABLE IF NOT EXISTS {processed_messages} (
    processed_at  timestamptz(0) NOT NULL DEFAULT clock_timestamp(),
    consumer_name text COLLATE "C" NOT NULL,
    message_key   text COLLATE "C" NOT NULL,
    fingerprint   bytea,
    PRIMARY KEY (message_key, consumer_name) WITH (fillfactor = 95)
);

CREATE TABLE IF NOT EXISTS {held_messages} (
    id            bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    consumer_name text COLLATE "C" NOT NULL,
    message_key   text COLLATE "C" NOT NULL,
    entity        text COLLATE "C" NOT NULL,
    position      bigint NOT NULL,
    reason        text NOT NULL,
    error         text NOT NULL,
    attempts      integer NOT NULL,
    held_at       timestamptz NOT NULL,
    due_at        timestamptz,
    topic         text NOT NULL,
    uuid          text NOT NULL,
    metadata      bytea NOT NULL,
    payload       bytea NOT NULL,
    cause         text NOT NULL DEFAULT '',
    tries         bytea
);
CREATE INDEX IF NOT EXISTS {index:held_messages_entity} ON {held_messages} (consumer_name, entity, position, id);
CREATE INDEX IF NOT EXISTS {index:held_messages_key} ON {held_messages} (consumer_name, message_key);
CREATE INDEX IF NOT EXISTS {index:held_messages_due} ON {held_messages} (consumer_name, due_at, id);
CREATE INDEX IF NOT EXISTS {index:held_messages_cause} ON {held_messages} (consumer_name, reason, cause, id);

CREATE TABLE IF NOT EXISTS {skipped_messages} (
    id            bigint PRIMARY KEY,
    consumer_name text COLLATE "C" NOT NULL,
    message_key   text COLLATE "C" NOT NULL,
    entity        text COLLATE "C" NOT NULL,
    position      bigint NOT NULL,
    reason        text NOT NULL,
    error         text NOT NULL,
    attempts      integer NOT NULL,
    held_at       timestamptz NOT NULL,
    topic         text NOT NULL,
    uuid          text NOT NULL,
    metadata      bytea NOT NULL,
    payload       bytea NOT NULL,
    cause         text NOT NULL,
    tries         bytea,
    skipped_at    timestamptz NOT NULL,
    action        text COLLATE "C" NOT NULL
);
CREATE INDEX IF NOT EXISTS {index:skipped_messages_key} ON {skipped_messages} (consumer_name, message_key);

CREATE TABLE IF NOT EXISTS {actions} (
    id        text COLLATE "C" PRIMARY KEY,
    acted_at  timestamptz NOT NULL,
    person    text NOT NULL,
    action    text NOT NULL,
    selection text NOT NULL,
    messages  bigint NOT NULL,
    note      text NOT NULL
);

CREATE TABLE IF NOT EXISTS {trail} (
    entity        text COLLATE "C" NOT NULL,
    consumer_name text COLLATE "C" NOT NULL,
    message_key   text COLLATE "C" NOT NULL,
    number        bigint NOT NULL,
    stale         boolean NOT NULL,
    done_at       timestamptz NOT NULL,
    PRIMARY KEY (entity, done_at, consumer_name, message_key)
);
CREATE INDEX IF NOT EXISTS {index:trail_age} ON {trail} (done_at);

CREATE TABLE IF NOT EXISTS {output_messages} (
    number        bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    consumer_name text COLLATE "C" NOT NULL,
    entity        text COLLATE "C" NOT NULL,
    topic         text NOT NULL,
    uuid          text NOT NULL,
    metadata      bytea NOT NULL,
    payload       bytea NOT NULL,
    stored_at     timestamptz NOT NULL,
    due_at        timestamptz NOT NULL,
    attempts      integer NOT NULL DEFAULT 0,
    error         text NOT NULL DEFAULT ''
);
CREATE INDEX IF NOT EXISTS {index:output_messages_entity} ON {output_messages} (consumer_name, entity, number);

CREATE TABLE IF NOT EXISTS {handler_instances} (
    consumer_name text COLLATE "C" NOT NULL,
    instance      text COLLATE "C" NOT NULL,
    service       text NOT NULL,
    topic         text NOT NULL,
    seen_at       timestamptz NOT NULL,
    report        bytea,
    PRIMARY KEY (consumer_name, instance)
);

CREATE TABLE IF NOT EXISTS {suspect_messages} (
    consumer_name text COLLATE "C" NOT NULL,
    message_key   text COLLATE "C" NOT NULL,
    attempts      integer NOT NULL,
    PRIMARY KEY (consumer_name, message_key)
);

CREATE TABLE IF NOT EXISTS {entity_versions} (
    consumer_name text COLLATE "C" NOT NULL,
    entity        text COLLATE "C" NOT NULL,
    version       bigint NOT NULL,
    previous      bigint,
    PRIMARY KEY (consumer_name, entity)
) WITH (fillfactor = 50);

CREATE TABLE IF NOT EXISTS {entity_sequences} (
    consumer_name text COLLATE "C" NOT NULL,
    entity        text COLLATE "C" NOT NULL,
    last_number   bigint NOT NULL,
    PRIMARY KEY (consumer_name, entity)
);

CREATE TABLE IF NOT EXISTS {producers} (
    name  text COLLATE "C" NOT NULL,
    epoch bigint NOT NULL,
    PRIMARY KEY (name)
);

CREATE TABLE IF NOT EXISTS {producer_streams} (
    consumer_name text COLLATE "C" NOT NULL,
    producer      text COLLATE "C" NOT NULL,
    entity        text COLLATE "C" NOT NULL,
    epoch         bigint NOT NULL,
    highest       bigint NOT NULL,
    seen          bigint NOT NULL,
    PRIMARY KEY (consumer_name, producer, entity)
);

CREATE TABLE IF NOT EXISTS {external_effects} (
    idempotency_key text COLLATE "C" NOT NULL,
    consumer_name   text COLLATE "C" NOT NULL,
    message_key     text COLLATE "C" NOT NULL,
    effect          text COLLATE "C" NOT NULL,
    state           text COLLATE "C" NOT NULL,
    token           text COLLATE "C" NOT NULL,
    lease_until     timestamptz NOT NULL,
    attempts        integer NOT NULL,
    arguments       bytea,
    result          bytea,
    error           text,
    first_tried_at  timestamptz NOT NULL,
    PRIMARY KEY (idempotency_key)
);
CREATE INDEX IF NOT EXISTS {index:external_effects_age} ON {external_effects} (first_tried_at);

-- step 2
CREATE TABLE IF NOT EXISTS {handler_controls} (
    consumer_name  text COLLATE "C" NOT NULL,
    paused         boolean NOT NULL,
    paused_at      timestamptz,
    paused_by      text NOT NULL,
    breaker_resets bigint NOT NULL,
    PRIMARY KEY (consumer_name)
);

CREATE TABLE IF NOT EXISTS {entity_lanes} (
    consumer_name text COLLATE "C" NOT NULL,
    entity        text COLLATE "C" NOT NULL,
    lane          text COLLATE "C" NOT NULL,
    linked_at     timestamptz NOT NULL,
    PRIMARY KEY (consumer_name, entity, lane)
);

-- step 3
CREATE TABLE IF NOT EXISTS {handler_rests} (
    consumer_name text COLLATE "C" NOT NULL,
    rests_until   timestamptz NOT NULL,
    error         text NOT NULL,
    resumes       bigint NOT NULL,
    PRIMARY KEY (consumer_name)
);

-- step 4
CREATE TABLE IF NOT EXISTS {scheduled_messages} (
    id             bigint GENERATED ALWAYS AS IDENTITY,
    consumer_name  text COLLATE "C" NOT NULL,
    entity         text COLLATE "C" NOT NULL,
    topic          text NOT NULL,
    message_key    text COLLATE "C" NOT NULL,
    uuid           text NOT NULL,
    metadata       bytea NOT NULL,
    payload        bytea NOT NULL,
    stored_at      timestamptz NOT NULL,
    due_at         timestamptz NOT NULL,
    reserved_until timestamptz,
    PRIMARY KEY (message_key, id)
);
CREATE INDEX IF NOT EXISTS {index:scheduled_messages_due} ON {scheduled_messages} (consumer_name, due_at, id);

-- step 5
CREATE TABLE IF NOT EXISTS {process_heartbeats} (
    process  text COLLATE "C" NOT NULL,
    revision bigint NOT NULL,
    seen_at  timestamptz NOT NULL,
    PRIMARY KEY (process)
);

CREATE TABLE IF NOT EXISTS {handler_reports} (
    consumer_name text COLLATE "C" NOT NULL,
    instance      text COLLATE "C" NOT NULL,
    process       text COLLATE "C" NOT NULL,
    service       text NOT NULL,
    topic         text NOT NULL,
    report        bytea NOT NULL,
    PRIMARY KEY (consumer_name, instance)
);
CREATE INDEX IF NOT EXISTS {index:handler_reports_owner} ON {handler_reports} (process);
