-- step 1
CREATE TABLE IF NOT EXISTS {processed_messages} (
    consumer_name varbinary(255) NOT NULL,
    message_key   varbinary(255) NOT NULL,
    processed_at  datetime(6) NOT NULL,
    fingerprint   varbinary(255),
    PRIMARY KEY (message_key, consumer_name)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {held_messages} (
    id            bigint NOT NULL AUTO_INCREMENT PRIMARY KEY,
    consumer_name varbinary(255) NOT NULL,
    message_key   varbinary(255) NOT NULL,
    entity        varbinary(255) NOT NULL,
    position      bigint NOT NULL,
    reason        varbinary(255) NOT NULL,
    error         blob NOT NULL,
    attempts      integer NOT NULL,
    held_at       datetime(6) NOT NULL,
    due_at        datetime(6),
    topic         blob NOT NULL,
    uuid          blob NOT NULL,
    metadata      longblob NOT NULL,
    payload       longblob NOT NULL,
    cause         varbinary(16) NOT NULL DEFAULT '',
    tries         blob,
    INDEX {index:held_messages_entity} (consumer_name, entity, position, id),
    INDEX {index:held_messages_key} (consumer_name, message_key),
    INDEX {index:held_messages_due} (consumer_name, due_at, id),
    INDEX {index:held_messages_cause} (consumer_name, reason, cause, id)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {skipped_messages} (
    id            bigint NOT NULL PRIMARY KEY,
    consumer_name varbinary(255) NOT NULL,
    message_key   varbinary(255) NOT NULL,
    entity        varbinary(255) NOT NULL,
    position      bigint NOT NULL,
    reason        blob NOT NULL,
    error         blob NOT NULL,
    attempts      integer NOT NULL,
    held_at       datetime(6) NOT NULL,
    topic         blob NOT NULL,
    uuid          blob NOT NULL,
    metadata      longblob NOT NULL,
    payload       longblob NOT NULL,
    cause         varbinary(16) NOT NULL,
    tries         blob,
    skipped_at    datetime(6) NOT NULL,
    action        varbinary(255) NOT NULL,
    INDEX {index:skipped_messages_key} (consumer_name, message_key)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {actions} (
    id        varbinary(255) NOT NULL PRIMARY KEY,
    acted_at  datetime(6) NOT NULL,
    person    blob NOT NULL,
    action    blob NOT NULL,
    selection blob NOT NULL,
    messages  bigint NOT NULL,
    note      blob NOT NULL
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {trail} (
    entity        varbinary(255) NOT NULL,
    consumer_name varbinary(255) NOT NULL,
    message_key   varbinary(255) NOT NULL,
    number        bigint NOT NULL,
    stale         boolean NOT NULL,
    done_at       datetime(6) NOT NULL,
    PRIMARY KEY (entity, done_at, consumer_name, message_key),
    INDEX {index:trail_age} (done_at)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {output_messages} (
    number        bigint NOT NULL AUTO_INCREMENT PRIMARY KEY,
    consumer_name varbinary(255) NOT NULL,
    entity        varbinary(255) NOT NULL,
    topic         blob NOT NULL,
    uuid          blob NOT NULL,
    metadata      longblob NOT NULL,
    payload       longblob NOT NULL,
    stored_at     datetime(6) NOT NULL,
    due_at        datetime(6) NOT NULL,
    attempts      integer NOT NULL DEFAULT 0,
    error         blob NOT NULL,
    INDEX {index:output_messages_entity} (consumer_name, entity, number)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {handler_instances} (
    consumer_name varbinary(255) NOT NULL,
    instance      varbinary(255) NOT NULL,
    service       blob NOT NULL,
    topic         blob NOT NULL,
    seen_at       datetime(6) NOT NULL,
    report        blob,
    PRIMARY KEY (consumer_name, instance)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {suspect_messages} (
    consumer_name varbinary(255) NOT NULL,
    message_key   varbinary(255) NOT NULL,
    attempts      integer NOT NULL,
    PRIMARY KEY (consumer_name, message_key)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {entity_versions} (
    consumer_name varbinary(255) NOT NULL,
    entity        varbinary(255) NOT NULL,
    version       bigint NOT NULL,
    previous      bigint,
    PRIMARY KEY (consumer_name, entity)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {entity_sequences} (
    consumer_name varbinary(255) NOT NULL,
    entity        varbinary(255) NOT NULL,
    last_number   bigint NOT NULL,
    PRIMARY KEY (consumer_name, entity)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {producers} (
    name  varbinary(255) NOT NULL,
    epoch bigint NOT NULL,
    PRIMARY KEY (name)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {producer_streams} (
    consumer_name varbinary(255) NOT NULL,
    producer      varbinary(255) NOT NULL,
    entity        varbinary(255) NOT NULL,
    epoch         bigint NOT NULL,
    highest       bigint NOT NULL,
    seen          bigint NOT NULL,
    PRIMARY KEY (consumer_name, producer, entity)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {external_effects} (
    idempotency_key varbinary(255) NOT NULL,
    consumer_name   varbinary(255) NOT NULL,
    message_key     varbinary(255) NOT NULL,
    effect          varbinary(255) NOT NULL,
    state           varbinary(255) NOT NULL,
    token           varbinary(255) NOT NULL,
    lease_until     datetime(6) NOT NULL,
    attempts        integer NOT NULL,
    arguments       varbinary(255),
    result          longblob,
    error           blob,
    first_tried_at  datetime(6) NOT NULL,
    PRIMARY KEY (idempotency_key),
    INDEX {index:external_effects_age} (first_tried_at)
) ENGINE = InnoDB;

-- step 2
CREATE TABLE IF NOT EXISTS {handler_controls} (
    consumer_name  varbinary(255) NOT NULL,
    paused         boolean NOT NULL,
    paused_at      datetime(6),
    paused_by      blob NOT NULL,
    breaker_resets bigint NOT NULL,
    PRIMARY KEY (consumer_name)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {entity_lanes} (
    consumer_name varbinary(255) NOT NULL,
    entity        varbinary(255) NOT NULL,
    lane          varbinary(255) NOT NULL,
    linked_at     datetime(6) NOT NULL,
    PRIMARY KEY (consumer_name, entity, lane)
) ENGINE = InnoDB;

-- step 3
CREATE TABLE IF NOT EXISTS {handler_rests} (
    consumer_name varbinary(255) NOT NULL,
    rests_until   datetime(6) NOT NULL,
    error         blob NOT NULL,
    resumes       bigint NOT NULL,
    PRIMARY KEY (consumer_name)
) ENGINE = InnoDB;

-- step 4
CREATE TABLE IF NOT EXISTS {scheduled_messages} (
    id             bigint NOT NULL AUTO_INCREMENT,
    consumer_name  varbinary(255) NOT NULL,
    entity         varbinary(255) NOT NULL,
    topic          blob NOT NULL,
    message_key    varbinary(255) NOT NULL,
    uuid           blob NOT NULL,
    metadata       longblob NOT NULL,
    payload        longblob NOT NULL,
    stored_at      datetime(6) NOT NULL,
    due_at         datetime(6) NOT NULL,
    reserved_until datetime(6),
    PRIMARY KEY (message_key, id),
    INDEX {index:scheduled_messages_id} (id),
    INDEX {index:scheduled_messages_due} (consumer_name, due_at, id)
) ENGINE = InnoDB;

-- step 5
CREATE TABLE IF NOT EXISTS {process_heartbeats} (
    process  varbinary(255) NOT NULL,
    revision bigint NOT NULL,
    seen_at  datetime(6) NOT NULL,
    PRIMARY KEY (process)
) ENGINE = InnoDB;

CREATE TABLE IF NOT EXISTS {handler_reports} (
    consumer_name varbinary(255) NOT NULL,
    instance      varbinary(255) NOT NULL,
    process       varbinary(255) NOT NULL,
    service       blob NOT NULL,
    topic         blob NOT NULL,
    report        blob NOT NULL,
    PRIMARY KEY (consumer_name, instance),
    INDEX {index:handler_reports_owner} (process)
) ENGINE = InnoDB;
