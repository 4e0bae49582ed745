# Alerts for watermill-idempotent. Each says what is wrong, for whom, and what to look at first.
# severity: page = somebody's effects don't happen now; ticket = within the working day.
# One instance reports what is in the tables, for a moment two: take max over instances, never sum.
groups:
  - name: watermill-idempotent
    rules:
      - alert: MessagesAreHeld
        expr: |
          sum by (job, store, handler) (max by (job, store, handler, reason) (idempotent_held_messages))
            - sum by (job, store, handler) (max by (job, store, handler, reason) (idempotent_held_messages offset 10m)) >= 5
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.handler }} holds {{ $value }} more messages than 10 minutes ago"
          description: "The handler or one of its dependencies is failing. Failed messages are retried with backoff. Run held to see the causes."

      - alert: HeldTooLong
        expr: max by (job, store, handler) (idempotent_held_age_seconds) > 3600
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.handler }} has a message that has been held for {{ $value | humanizeDuration }}"
          description: "It may block later events of its entity. Run held to see the cause."

      - alert: EffectNeedsDecision
        expr: max by (job, store, handler) (idempotent_held_messages{reason="effect_unknown"}) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.handler }}: the outcome of an external effect is unknown ({{ $value }})"
          description: "A call such as a payment was interrupted. Check with the provider, then run held settle."

      - alert: MessageWaits
        expr: max by (job, store, handler) (idempotent_deliveries_age_seconds) > 300
        labels: {severity: page}
        annotations:
          summary: "A message of {{ $labels.handler }} has been in flight for {{ $value | humanizeDuration }}"
          description: "It waits for a handler that hangs, a locked row, the database or another dependency. See the log lines 'Handler is still running' and 'Message waits'."

      - alert: OutputsAreNotPublished
        expr: max by (job, store, handler) (idempotent_outputs_age_seconds) > 60
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Outputs of {{ $labels.handler }} wait for {{ $value | humanizeDuration }}"
          description: "Their effects are committed, but other services have not received them. Run held to see the publisher's errors."

      - alert: ScheduledMessagesAreLate
        expr: max by (job, store, handler) (idempotent_scheduled_overdue_seconds) > 60
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Scheduled messages of {{ $labels.handler }} are {{ $value | humanizeDuration }} late"
          description: "They are due, and no instance moves them to the outbox. Run held doctor."

      - alert: EffectsAreLate
        expr: histogram_quantile(0.5, sum by (job, store, handler, le) (rate(idempotent_effect_delay_seconds_bucket[10m]))) > 60
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Half of the effects of {{ $labels.handler }} come {{ $value | humanizeDuration }} after their event"
          description: "The handler does not keep up. If the log shows neither errors nor deadlocks, see the panel 'Busy places': at the limit, raise Concurrency; far below it, a few busy entities set the pace. If that panel is empty, add Concurrency, shards, instances or connections."

      # Two services with one handler name can each drop about half. The burst after a deploy leaves the 5m window
      # before the alert fires. The last line leaves out a handler with too few events to judge.
      - alert: ManyDuplicates
        expr: |
          sum by (job, store, handler) (rate(idempotent_deliveries_total{outcome="duplicate"}[5m]))
            / sum by (job, store, handler) (rate(idempotent_deliveries_total{outcome=~"processed|duplicate|stale"}[5m])) > 0.3
            and sum by (job, store, handler) (increase(idempotent_deliveries_total{outcome="duplicate"}[5m])) >= 5
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.handler }} drops {{ $value | humanizePercentage }} of its events as duplicates"
          description: "A replay of events that have taken effect is harmless. But effects are missing if a projection is being rebuilt while its old keys remain, or if two services share this handler's name. See docs/operations/troubleshooting.md."

      # It fires for an hour after the count has risen. A service usually finds the loss as it starts, so the series
      # begins above 0, which increase() ignores. A gap of over 10m in the scrapes makes an old count look new.
      - alert: MessagesHaveExpired
        expr: |
          sum by (job, store, handler) (
            (max_over_time(idempotent_messages_expired_total[1h]) unless last_over_time(idempotent_messages_expired_total[10m] offset 1h))
              or increase(idempotent_messages_expired_total[1h])
          ) > 0
        labels: {severity: page}
        annotations:
          summary: "Kafka has deleted records before {{ $labels.handler }} read them"
          description: "The log line 'Delivery or order is at risk' has their offsets. Publish them again, and raise the topic's retention.ms and retention.bytes."

      - alert: CircuitBreakerIsOpen
        expr: max by (job, store, handler) (idempotent_breaker_open) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The circuit breaker of {{ $labels.handler }} is open"
          description: "Messages are rate-limited because many failed for one cause. Run held doctor to see it."

      - alert: BreakerKeyIsOpen
        expr: max by (job, store, handler) (idempotent_breaker_open_keys) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "The circuit breaker of {{ $labels.handler }} is open for some keys ({{ $value }})"
          description: "Their messages are held, and those of other keys are processed. Run held doctor to see the keys."

      - alert: MessagesNeedAnOperator
        expr: max by (job, store, handler) (idempotent_parked_messages) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.handler }} has held messages that are not retried"
          description: "Fix the cause, then retry or skip them with held or the console."

      - alert: HandlerIsPaused
        expr: max by (job, store, handler) (idempotent_handler_paused) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.handler }} has been paused for over an hour"
          description: "Its messages accumulate at the broker and may expire there. Run held resume."

  # For services that give telemetry.Report to middleware.NewFailureHandling.
  - name: watermill-idempotent-failure-handling
    rules:
      # It fires for an hour after the last poisoned message, even if that instance is gone or the queue is empty again.
      - alert: MessageWasPoisoned
        expr: time() - max by (job, store, handler, poison_topic) (max_over_time(idempotent_last_poisoned_timestamp_seconds[1h])) < 3600
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.handler }} has sent a message to {{ $labels.poison_topic }}"
          description: "It has no effect until it is requeued. Run poisoned list to see the cause, fix that, then run poisoned requeue."

      # max_over_time bridges the moments in which a waiting message is back at the broker.
      - alert: DependencyIsUnavailable
        expr: sum by (job, store, handler) (max_over_time(idempotent_waiting_messages{reason="unavailable"}[1m])) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "Messages of {{ $labels.handler }} wait for a dependency"
          description: "They continue by themselves when it is back. The log line 'Message waits' has the error, the entities and the source: database, handler (such as an API that it calls) or deadlocks."

      - alert: PoisonQueueIsUnavailable
        expr: sum by (job, store, handler) (max_over_time(idempotent_waiting_messages{reason="poison_queue"}[1m])) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.handler }} cannot store a failed message in the poison queue"
          description: "The message blocks its shard, or with Concurrency its entity. The log has the broker's error."

      - alert: HandlerIsBlocked
        expr: sum by (job, store, handler, reason) (max_over_time(idempotent_waiting_messages{reason!~"unavailable|poison_queue"}[1m])) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.handler }} can neither process nor poison a message"
          description: "Its set-up is refused, or it forwards messages or reads the poison topic and keeps failing. The log has the error."

      # After a restart or a rebalance, a shard needs 30 s to count as full again. max_over_time bridges that.
      - alert: ShardIsFull
        expr: max by (job, store, handler) (max_over_time(idempotent_shards_full[1m])) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "A shard of {{ $labels.handler }} is full"
          description: "Failed or hanging messages have filled it, so its healthy entities wait too. The log line 'Shard is full' names the oldest message's entity. Search the log for that entity, and fix its cause."

  # Watermill's Retry and PoisonQueue report nothing, so these alerts judge by the outcomes of the attempts. Their last
  # lines leave out what the alerts above cover; only the plugin reports idempotent_handler_paused for a handler.
  # "x unless x offset" counts a new series, whose first value increase() ignores.
  - name: watermill-idempotent-attempts
    rules:
      - alert: AttemptsMakeNoProgress
        expr: |
          sum by (job, store, handler) (
            increase(idempotent_deliveries_total{outcome="returned"}[2m]) > 0
              unless ignoring (outcome) increase(idempotent_deliveries_total{outcome="processed"}[2m]) > 0
          )
            unless on (job, store, handler) max_over_time(idempotent_waiting_messages[2m]) > 0
            unless on (job, store, handler) idempotent_handler_paused
        for: 3m
        labels: {severity: page}
        annotations:
          summary: "An instance of {{ $labels.handler }} keeps attempting messages, and none takes effect"
          description: "The database or another dependency is unavailable. The log line 'Message waits' has the error."

      # Six is one message's attempts with MaxRetries: 5. Six messages that each fail once look the same.
      - alert: AttemptsFail
        expr: |
          sum by (job, store, handler) (
            (
              (idempotent_deliveries_total{outcome="failed"} unless idempotent_deliveries_total offset 5m)
                or increase(idempotent_deliveries_total{outcome="failed"}[5m])
            )
              unless on (job, instance, store) last_over_time(idempotent_messages_poisoned_total[5m])
          ) >= 6
            unless on (job, store, handler) last_over_time(idempotent_handler_paused[15m])
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.handler }} has failed often enough to have poisoned a message"
          description: "Run poisoned list. The log line 'Message failed' has the errors."

      - alert: AttemptFailedPermanently
        expr: |
          sum by (job, store, handler, outcome) (
            (
              (idempotent_deliveries_total{outcome=~"permanent|no_key|no_entity|conflict|too_old|effect_unknown"} unless idempotent_deliveries_total offset 15m)
                or increase(idempotent_deliveries_total{outcome=~"permanent|no_key|no_entity|conflict|too_old|effect_unknown"}[15m])
            )
              unless on (job, instance, store) last_over_time(idempotent_messages_poisoned_total[15m])
          ) > 0
            unless on (job, store, handler) max_over_time(idempotent_held_messages[15m]) > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "A message of {{ $labels.handler }} has failed with an error that no retry fixes ({{ $labels.outcome }})"
          description: "Run poisoned list. Without a poison queue, the message is redelivered for ever."
