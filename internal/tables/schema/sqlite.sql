-- step 1
CREATE TABLE IF NOT EXISTS {processed_messages} (
    consumer_name TEXT NOT NULL,
    message_key   TEXT NOT NULL,
    processed_at  TEXT NOT NULL,
    fingerprint   BLOB,
    PRIMARY KEY (message_key, consumer_name)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS {held_messages} (
    id            INTEGER PRIMARY KEY AUTOINCREMENT,
    consumer_name TEXT NOT NULL,
    message_key   TEXT NOT NULL,
    entity        TEXT NOT NULL,
    position      INTEGER NOT NULL,
    reason        TEXT NOT NULL,
    error         TEXT NOT NULL,
    attempts      INTEGER NOT NULL,
    held_at       TEXT NOT NULL,
    due_at        TEXT,
    topic         TEXT NOT NULL,
    uuid          TEXT NOT NULL,
    metadata      BLOB NOT NULL,
    payload       BLOB NOT NULL,
    cause         TEXT NOT NULL DEFAULT '',
    tries         BLOB
);
CREATE INDEX IF NOT EXISTS {index:held_messages_entity} ON {held_messages} (consumer_name, entity, position, id);
CREATE INDEX IF NOT EXISTS {index:held_messages_key} ON {held_messages} (consumer_name, message_key);
CREATE INDEX IF NOT EXISTS {index:held_messages_due} ON {held_messages} (consumer_name, due_at, id);
CREATE INDEX IF NOT EXISTS {index:held_messages_cause} ON {held_messages} (consumer_name, reason, cause, id);

CREATE TABLE IF NOT EXISTS {skipped_messages} (
    id            INTEGER PRIMARY KEY,
    consumer_name TEXT NOT NULL,
    message_key   TEXT NOT NULL,
    entity        TEXT NOT NULL,
    position      INTEGER NOT NULL,
    reason        TEXT NOT NULL,
    error         TEXT NOT NULL,
    attempts      INTEGER NOT NULL,
    held_at       TEXT NOT NULL,
    topic         TEXT NOT NULL,
    uuid          TEXT NOT NULL,
    metadata      BLOB NOT NULL,
    payload       BLOB NOT NULL,
    cause         TEXT NOT NULL,
    tries         BLOB,
    skipped_at    TEXT NOT NULL,
    action        TEXT NOT NULL
);
CREATE INDEX IF NOT EXISTS {index:skipped_messages_key} ON {skipped_messages} (consumer_name, message_key);

CREATE TABLE IF NOT EXISTS {actions} (
    id        TEXT NOT NULL PRIMARY KEY,
    acted_at  TEXT NOT NULL,
    person    TEXT NOT NULL,
    action    TEXT NOT NULL,
    selection TEXT NOT NULL,
    messages  INTEGER NOT NULL,
    note      TEXT NOT NULL
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS {trail} (
    entity        TEXT NOT NULL,
    consumer_name TEXT NOT NULL,
    message_key   TEXT NOT NULL,
    number        INTEGER NOT NULL,
    stale         INTEGER NOT NULL,
    done_at       TEXT NOT NULL,
    PRIMARY KEY (entity, done_at, consumer_name, message_key)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS {index:trail_age} ON {trail} (done_at);

CREATE TABLE IF NOT EXISTS {output_messages} (
    number        INTEGER PRIMARY KEY AUTOINCREMENT,
    consumer_name TEXT NOT NULL,
    entity        TEXT NOT NULL,
    topic         TEXT NOT NULL,
    uuid          TEXT NOT NULL,
    metadata      BLOB NOT NULL,
    payload       BLOB NOT NULL,
    stored_at     TEXT NOT NULL,
    due_at        TEXT NOT NULL,
    attempts      INTEGER NOT NULL DEFAULT 0,
    error         TEXT NOT NULL DEFAULT ''
);
CREATE INDEX IF NOT EXISTS {index:output_messages_entity} ON {output_messages} (consumer_name, entity, number);

CREATE TABLE IF NOT EXISTS {handler_instances} (
    consumer_name TEXT NOT NULL,
    instance      TEXT NOT NULL,
    service       TEXT NOT NULL,
    topic         TEXT NOT NULL,
    seen_at       TEXT NOT NULL,
    report        BLOB,
    PRIMARY KEY (consumer_name, instance)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS {suspect_messages} (
    consumer_name TEXT NOT NULL,
    message_key   TEXT NOT NULL,
    attempts      INTEGER NOT NULL,
    PRIMARY KEY (consumer_name, message_key)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS {entity_versions} (
    consumer_name TEXT NOT NULL,
    entity        TEXT NOT NULL,
    version       INTEGER NOT NULL,
    previous      INTEGER,
    PRIMARY KEY (consumer_name, entity)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS {entity_sequences} (
    consumer_name TEXT NOT NULL,
    entity        TEXT NOT NULL,
    last_number   INTEGER NOT NULL,
    PRIMARY KEY (consumer_name, entity)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS {producers} (
    name  TEXT NOT NULL,
    epoch INTEGER NOT NULL,
    PRIMARY KEY (name)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS {producer_streams} (
    consumer_name TEXT NOT NULL,
    producer      TEXT NOT NULL,
    entity        TEXT NOT NULL,
    epoch         INTEGER NOT NULL,
    highest       INTEGER NOT NULL,
    seen          INTEGER NOT NULL,
    PRIMARY KEY (consumer_name, producer, entity)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS {external_effects} (
    idempotency_key TEXT NOT NULL,
    consumer_name   TEXT NOT NULL,
    message_key     TEXT NOT NULL,
    effect          TEXT NOT NULL,
    state           TEXT NOT NULL,
    token           TEXT NOT NULL,
    lease_until     TEXT NOT NULL,
    attempts        INTEGER NOT NULL,
    arguments       BLOB,
    result          BLOB,
    error           TEXT,
    first_tried_at  TEXT NOT NULL,
    PRIMARY KEY (idempotency_key)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS {index:external_effects_age} ON {external_effects} (first_tried_at);

-- step 2
CREATE TABLE IF NOT EXISTS {handler_controls} (
    consumer_name  TEXT NOT NULL,
    paused         INTEGER NOT NULL,
    paused_at      TEXT,
    paused_by      TEXT NOT NULL,
    breaker_resets INTEGER NOT NULL,
    PRIMARY KEY (consumer_name)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS {entity_lanes} (
    consumer_name TEXT NOT NULL,
    entity        TEXT NOT NULL,
    lane          TEXT NOT NULL,
    linked_at     TEXT NOT NULL,
    PRIMARY KEY (consumer_name, entity, lane)
) WITHOUT ROWID;

-- step 3
CREATE TABLE IF NOT EXISTS {handler_rests} (
    consumer_name TEXT NOT NULL,
    rests_until   TEXT NOT NULL,
    error         TEXT NOT NULL,
    resumes       INTEGER NOT NULL,
    PRIMARY KEY (consumer_name)
) WITHOUT ROWID;

-- step 4
CREATE TABLE IF NOT EXISTS {scheduled_messages} (
    id             INTEGER PRIMARY KEY AUTOINCREMENT,
    consumer_name  TEXT NOT NULL,
    entity         TEXT NOT NULL,
    topic          TEXT NOT NULL,
    message_key    TEXT NOT NULL,
    uuid           TEXT NOT NULL,
    metadata       BLOB NOT NULL,
    payload        BLOB NOT NULL,
    stored_at      TEXT NOT NULL,
    due_at         TEXT NOT NULL,
    reserved_until TEXT
);
CREATE INDEX IF NOT EXISTS {index:scheduled_messages_key} ON {scheduled_messages} (message_key);
CREATE INDEX IF NOT EXISTS {index:scheduled_messages_due} ON {scheduled_messages} (consumer_name, due_at, id);

-- step 5
CREATE TABLE IF NOT EXISTS {process_heartbeats} (
    process  TEXT NOT NULL,
    revision INTEGER NOT NULL,
    seen_at  TEXT NOT NULL,
    PRIMARY KEY (process)
) WITHOUT ROWID;

CREATE TABLE IF NOT EXISTS {handler_reports} (
    consumer_name TEXT NOT NULL,
    instance      TEXT NOT NULL,
    process       TEXT NOT NULL,
    service       TEXT NOT NULL,
    topic         TEXT NOT NULL,
    report        BLOB NOT NULL,
    PRIMARY KEY (consumer_name, instance)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS {index:handler_reports_owner} ON {handler_reports} (process);
