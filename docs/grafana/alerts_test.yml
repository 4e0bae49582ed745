# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a provider fails, another handler is well
    interval: 1m
    input_series:
      - {series: 'idempotent_held_messages{job="shop",instance="a",handler="billing",reason="failed"}', values: '0x20 3+3x3 12x60'}
      - {series: 'idempotent_held_messages{job="shop",instance="a",handler="billing",reason="behind"}', values: '_x21 2x80'}
      - {series: 'idempotent_held_age_seconds{job="shop",instance="a",handler="billing"}', values: '0x20 60+60x80'}
      - {series: 'idempotent_held_messages{job="shop",instance="a",handler="mail",reason="failed"}', values: '9x90'}
    alert_rule_test:
      - {eval_time: 22m, alertname: MessagesAreHeld, exp_alerts: []}
      - {eval_time: 26m, alertname: MessagesAreHeld, exp_alerts: [{exp_labels: {severity: page, job: shop, handler: billing}, exp_annotations: {summary: "billing holds 14 more messages than 10 minutes ago", description: "The handler or one of its dependencies is failing. Failed messages are retried with backoff. Run held to see the causes."}}]}
      - {eval_time: 40m, alertname: MessagesAreHeld, exp_alerts: []}
      - {eval_time: 79m, alertname: HeldTooLong, exp_alerts: []}
      - {eval_time: 82m, alertname: HeldTooLong, exp_alerts: [{exp_labels: {severity: ticket, job: shop, handler: billing}, exp_annotations: {summary: "billing has a message that has been held for 1h 2m 0s", description: "It may block later events of its entity. Run held to see the cause."}}]}
  - name: the backlog grows slowly
    interval: 90s
    input_series:
      - {series: 'idempotent_held_messages{job="shop",instance="a",handler="billing",reason="failed"}', values: '0x10 10+1x60'}
    alert_rule_test:
      - {eval_time: 60m, alertname: MessagesAreHeld, exp_alerts: [{exp_labels: {severity: page, job: shop, handler: billing}, exp_annotations: {summary: "billing holds 7 more messages than 10 minutes ago", description: "The handler or one of its dependencies is failing. Failed messages are retried with backoff. Run held to see the causes."}}]}
  - name: another instance begins to report what is in the tables, both do for a while
    interval: 1m
    input_series:
      - {series: 'idempotent_held_messages{job="shop",instance="a",handler="billing",reason="effect_unknown"}', values: '2x5 stale'}
      - {series: 'idempotent_held_messages{job="shop",instance="b",handler="billing",reason="effect_unknown"}', values: '_x4 2x20'}
    alert_rule_test:
      - {eval_time: 5m, alertname: EffectNeedsDecision, exp_alerts: [{exp_labels: {severity: page, job: shop, handler: billing}, exp_annotations: {summary: "billing: the outcome of an external effect is unknown (2)", description: "A call such as a payment was interrupted. Check with the provider, then run held settle."}}]}
      - {eval_time: 12m, alertname: EffectNeedsDecision, exp_alerts: [{exp_labels: {severity: page, job: shop, handler: billing}, exp_annotations: {summary: "billing: the outcome of an external effect is unknown (2)", description: "A call such as a payment was interrupted. Check with the provider, then run held settle."}}]}
  - name: messages wait, outputs wait, effects are late
    interval: 1m
    input_series:
      - {series: 'idempotent_deliveries_age_seconds{job="shop",instance="a",handler="stock"}', values: '0+60x30'}
      - {series: 'idempotent_deliveries_age_seconds{job="shop",instance="b",handler="stock"}', values: '0x30'}
      - {series: 'idempotent_outputs_age_seconds{job="shop",instance="a",handler="stock"}', values: '0+60x30'}
      - {series: 'idempotent_effect_delay_seconds_bucket{job="shop",instance="a",handler="stock",le="60"}', values: '0+10x90'}
      - {series: 'idempotent_effect_delay_seconds_bucket{job="shop",instance="a",handler="stock",le="300"}', values: '0+100x90'}
      - {series: 'idempotent_effect_delay_seconds_bucket{job="shop",instance="a",handler="stock",le="+Inf"}', values: '0+100x90'}
    alert_rule_test:
      - {eval_time: 5m, alertname: MessageWaits, exp_alerts: []}
      - {eval_time: 6m, alertname: MessageWaits, exp_alerts: [{exp_labels: {severity: page, job: shop, handler: stock}, exp_annotations: {summary: "A message of stock has been in flight for 6m 0s", description: "It waits for a handler that hangs, a locked row, the database or another dependency. See the log lines 'Handler is still running' and 'Message waits'."}}]}
      - {eval_time: 3m, alertname: OutputsAreNotPublished, exp_alerts: []}
      - {eval_time: 5m, alertname: OutputsAreNotPublished, exp_alerts: [{exp_labels: {severity: page, job: shop, handler: stock}, exp_annotations: {summary: "Outputs of stock wait for 5m 0s", description: "Their effects are committed, but other services have not received them. Run held to see the publisher's errors."}}]}
      - {eval_time: 30m, alertname: EffectsAreLate, exp_alerts: [{exp_labels: {severity: ticket, job: shop, handler: stock}, exp_annotations: {summary: "Half of the effects of stock come 2m 46s after their event", description: "The handler does not keep up. If the log shows neither errors nor deadlocks, see the panel 'Busy places': at the limit, raise Concurrency; far below it, a few busy entities set the pace. If that panel is empty, add Concurrency, shards, instances or connections."}}]}
  - name: scheduled messages are late
    interval: 1m
    input_series:
      - {series: 'idempotent_scheduled_overdue_seconds{job="shop",instance="a",handler="stock"}', values: '0+60x30'}
    alert_rule_test:
      - {eval_time: 3m, alertname: ScheduledMessagesAreLate, exp_alerts: []}
      - {eval_time: 5m, alertname: ScheduledMessagesAreLate, exp_alerts: [{exp_labels: {severity: page, job: shop, handler: stock}, exp_annotations: {summary: "Scheduled messages of stock are 5m 0s late", description: "They are due, and no instance moves them to the outbox. Run held doctor."}}]}
  - name: one of two stores needs attention
    interval: 1m
    input_series:
      - {series: 'idempotent_breaker_open{job="shop",store="eu",handler="stock"}', values: '1x70'}
      - {series: 'idempotent_breaker_open{job="shop",store="us",handler="stock"}', values: '0x70'}
      - {series: 'idempotent_breaker_open_keys{job="shop",store="eu",handler="stock"}', values: '2x70'}
      - {series: 'idempotent_breaker_open_keys{job="shop",store="us",handler="stock"}', values: '0x70'}
      - {series: 'idempotent_parked_messages{job="shop",store="eu",handler="stock"}', values: '1x70'}
      - {series: 'idempotent_parked_messages{job="shop",store="us",handler="stock"}', values: '0x70'}
      - {series: 'idempotent_handler_paused{job="shop",store="eu",handler="stock"}', values: '1x70'}
      - {series: 'idempotent_handler_paused{job="shop",store="us",handler="stock"}', values: '0x70'}
    alert_rule_test:
      - {eval_time: 1m, alertname: CircuitBreakerIsOpen, exp_alerts: []}
      - eval_time: 65m
        alertname: CircuitBreakerIsOpen
        exp_alerts:
          - exp_labels: {severity: page, job: shop, store: eu, handler: stock}
            exp_annotations:
              summary: "The circuit breaker of stock is open"
              description: "Messages are rate-limited because many failed for one cause. Run held doctor to see it."
      - {eval_time: 10m, alertname: BreakerKeyIsOpen, exp_alerts: []}
      - eval_time: 65m
        alertname: BreakerKeyIsOpen
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, store: eu, handler: stock}
            exp_annotations:
              summary: "The circuit breaker of stock is open for some keys (2)"
              description: "Their messages are held, and those of other keys are processed. Run held doctor to see the keys."
      - {eval_time: 1m, alertname: MessagesNeedAnOperator, exp_alerts: []}
      - eval_time: 65m
        alertname: MessagesNeedAnOperator
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, store: eu, handler: stock}
            exp_annotations:
              summary: "stock has held messages that are not retried"
              description: "Fix the cause, then retry or skip them with held or the console."
      - {eval_time: 1m, alertname: HandlerIsPaused, exp_alerts: []}
      - eval_time: 65m
        alertname: HandlerIsPaused
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, store: eu, handler: stock}
            exp_annotations:
              summary: "stock has been paused for over an hour"
              description: "Its messages accumulate at the broker and may expire there. Run held resume."
  - name: a shard stays full, another is full for a moment, and a third handler has a backlog
    interval: 1m
    input_series:
      - {series: 'idempotent_shards_full{job="shop",instance="a",handler="stock"}', values: '0x4 1x10 0x10'}
      - {series: 'idempotent_shards_full{job="shop",instance="b",handler="stock"}', values: '0x25'}
      - {series: 'idempotent_shards_full{job="shop",instance="a",handler="mail"}', values: '0x4 1 0x20'}
      - {series: 'idempotent_shards_full{job="shop",instance="a",handler="billing"}', values: '0x25'}
      - {series: 'idempotent_places_busy{job="shop",instance="a",handler="billing"}', values: '16x25'}
      - {series: 'idempotent_places_limit{job="shop",instance="a",handler="billing"}', values: '16x25'}
    alert_rule_test:
      - {eval_time: 6m, alertname: ShardIsFull, exp_alerts: []}
      - eval_time: 7m
        alertname: ShardIsFull
        exp_alerts:
          - exp_labels: {severity: page, job: shop, handler: stock}
            exp_annotations:
              summary: "A shard of stock is full"
              description: "Failed or hanging messages have filled it, so its healthy entities wait too. The log line 'Shard is full' names the oldest message's entity. Search the log for that entity, and fix its cause."
      - {eval_time: 18m, alertname: ShardIsFull, exp_alerts: []}
  - name: a rebuilt projection drops every event
    interval: 1m
    input_series:
      - {series: 'idempotent_deliveries_total{job="shop",instance="a",handler="stock",outcome="duplicate"}', values: '600+600x30 18600x20'}
    alert_rule_test:
      - {eval_time: 14m, alertname: ManyDuplicates, exp_alerts: []}
      - eval_time: 17m
        alertname: ManyDuplicates
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, handler: stock}
            exp_annotations:
              summary: "stock drops 100% of its events as duplicates"
              description: "A replay of events that have taken effect is harmless. But effects are missing if a projection is being rebuilt while its old keys remain, or if two services share this handler's name. See docs/operations/troubleshooting.md."
      - {eval_time: 37m, alertname: ManyDuplicates, exp_alerts: []}
  - name: two services share a handler's name, and retries do not hide it
    interval: 1m
    input_series:
      - {series: 'idempotent_deliveries_total{job="shop",instance="a",handler="stock",outcome="duplicate"}', values: '0+45x30'}
      - {series: 'idempotent_deliveries_total{job="shop",instance="a",handler="stock",outcome="processed"}', values: '0+55x30'}
      - {series: 'idempotent_deliveries_total{job="shop",instance="a",handler="stock",outcome="returned"}', values: '0+900x30'}
    alert_rule_test:
      - eval_time: 17m
        alertname: ManyDuplicates
        exp_alerts:
          - exp_labels: {severity: ticket, job: shop, handler: stock}
            exp_annotations:
              summary: "stock drops 45% of its events as duplicates"
              description: "A replay of events that have taken effect is harmless. But effects are missing if a projection is being rebuilt while its old keys remain, or if two services share this handler's name. See docs/operations/troubleshooting.md."
  - name: 5% duplicates, a burst after a deploy, and a nearly idle handler
    interval: 1m
    input_series:
      - {series: 'idempotent_deliveries_total{job="shop",instance="a",handler="stock",outcome="duplicate"}', values: '0+5x40'}
      - {series: 'idempotent_deliveries_total{job="shop",instance="a",handler="stock",outcome="processed"}', values: '0+95x40'}
      - {series: 'idempotent_deliveries_total{job="shop",instance="a",handler="mail",outcome="duplicate"}', values: '0x4 10000+10000x4 50000x30'}
      - {series: 'idempotent_deliveries_total{job="shop",instance="a",handler="mail",outcome="processed"}', values: '0+100x40'}
      - {series: 'idempotent_deliveries_total{job="shop",instance="a",handler="billing",outcome="duplicate"}', values: '0x3 1x3 2x3 3x3 4x3 5x3 6x3 7x3 8x3 9x3'}
    alert_rule_test:
      - {eval_time: 6m, alertname: ManyDuplicates, exp_alerts: []}
      - {eval_time: 13m, alertname: ManyDuplicates, exp_alerts: []}
      - {eval_time: 20m, alertname: ManyDuplicates, exp_alerts: []}
      - {eval_time: 21m, alertname: ManyDuplicates, exp_alerts: []}
      - {eval_time: 35m, alertname: ManyDuplicates, exp_alerts: []}
  - name: the count of expired records begins at 3, and a later scrape fails
    interval: 1m
    input_series:
      - {series: 'idempotent_messages_expired_total{job="shop",instance="a",handler="stock"}', values: '_x5 3x70 stale 3x80'}
      - {series: 'idempotent_messages_expired_total{job="shop",instance="a",handler="mail"}', values: '0x150'}
    alert_rule_test:
      - {eval_time: 4m, alertname: MessagesHaveExpired, exp_alerts: []}
      - eval_time: 5m
        alertname: MessagesHaveExpired
        exp_alerts: &expired
          - exp_labels: {severity: page, job: shop, handler: stock}
            exp_annotations:
              summary: "Kafka has deleted records before stock read them"
              description: "The log line 'Delivery or order is at risk' has their offsets. Publish them again, and raise the topic's retention.ms and retention.bytes."
      - {eval_time: 60m, alertname: MessagesHaveExpired, exp_alerts: *expired}
      - {eval_time: 67m, alertname: MessagesHaveExpired, exp_alerts: []}
      - {eval_time: 78m, alertname: MessagesHaveExpired, exp_alerts: []}
      - {eval_time: 136m, alertname: MessagesHaveExpired, exp_alerts: []}
  - name: records expire while the service is stopped, and again while it runs
    interval: 1m
    input_series:
      - {series: 'idempotent_messages_expired_total{job="shop",instance="a",handler="stock"}', values: '0x9 stale _x79 3x79 5x80'}
    alert_rule_test:
      - {eval_time: 89m, alertname: MessagesHaveExpired, exp_alerts: []}
      - {eval_time: 90m, alertname: MessagesHaveExpired, exp_alerts: *expired}
      - {eval_time: 169m, alertname: MessagesHaveExpired, exp_alerts: []}
      - {eval_time: 170m, alertname: MessagesHaveExpired, exp_alerts: *expired}
      - {eval_time: 235m, alertname: MessagesHaveExpired, exp_alerts: []}
  - name: the alert for expired records outlasts a restart
    interval: 1m
    input_series:
      - {series: 'idempotent_messages_expired_total{job="shop",instance="a",handler="stock"}', values: '3 stale 0x70'}
    alert_rule_test:
      - {eval_time: 30m, alertname: MessagesHaveExpired, exp_alerts: *expired}
      - {eval_time: 62m, alertname: MessagesHaveExpired, exp_alerts: []}
