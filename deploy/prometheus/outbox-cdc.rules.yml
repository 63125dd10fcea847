# Alert rules for outbox-cdc. Check them with: promtool check rules outbox-cdc.rules.yml
#
# The rules assume that all forwarders of one outbox share a Prometheus job, and that PostgreSQL has
# about 100 GiB of disk. Only a running forwarder exports slot metrics, so also monitor
# pg_replication_slots directly.
groups:
  - name: outbox-cdc
    rules:
      - alert: OutboxCDCNotStreaming
        expr: max by (job) (outbox_cdc_state{state="streaming"}) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No forwarder of {{ $labels.job }} is streaming"
          description: "Run: outbox-cdc status"

      - alert: OutboxCDCNoStandby
        expr: max by (job) (outbox_cdc_state{state="standby"}) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has no standby forwarder"
          description: "Start a second forwarder. If one is running, its /readyz reports why it is not ready."

      - alert: OutboxCDCAbsent
        expr: absent(outbox_cdc_build_info)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No outbox-cdc instance is being scraped"
          description: "The systemd unit does not restart after exit code 2 or 3. Check the last lines of the log."

      - alert: OutboxCDCOldestUnacked
        expr: max by (job) (outbox_cdc_oldest_unacked_seconds) > 60
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "An event of {{ $labels.job }} has been waiting for {{ $value | humanizeDuration }}"
          description: "JetStream has not acknowledged it. Run: nats stream info OUTBOX"

      - alert: OutboxCDCSlow
        expr: histogram_quantile(0.99, sum by (job, le) (rate(outbox_cdc_commit_to_ack_seconds_bucket[5m]))) > 5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The p99 commit-to-ack latency of {{ $labels.job }} is {{ $value | humanizeDuration }}"

      - alert: OutboxCDCSlotLostSoon
        expr: >-
          min by (job) (outbox_cdc_slot_safe_bytes) < 1073741824
          or min by (job) (predict_linear(outbox_cdc_slot_safe_bytes[30m], 3600)) < 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The slot of {{ $labels.job }} is about to be lost"
          description: "Restore delivery or raise max_slot_wal_keep_size. If the slot is already lost, run: outbox-cdc recover"

      - alert: OutboxCDCSlotRetained
        expr: max by (job) (outbox_cdc_slot_retained_bytes) > 10737418240
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The slot of {{ $labels.job }} retains {{ $value | humanize1024 }}B of WAL"
          description: "Delivery is lagging, or a long-running transaction is open. Run: outbox-cdc slot show"

      - alert: OutboxCDCGap
        expr: max by (job) (outbox_cdc_gap_events) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The slot of {{ $labels.job }} has skipped {{ $value }} rows"
          description: "They are still in the table. Run: outbox-cdc recover"

      # The second term covers events counted before the first scrape of a new process.
      - alert: OutboxCDCEventsLost
        expr: >-
          increase(outbox_cdc_events_lost_total[1h]) > 0
          or (outbox_cdc_events_lost_total > 0 unless outbox_cdc_events_lost_total offset 1h)
        labels:
          severity: critical
        annotations:
          summary: "The stream of {{ $labels.job }} has lost events whose rows no longer exist"
          description: "Search the log for 'events lost' to identify them."

      - alert: OutboxCDCStreamRolledBack
        expr: sum by (job) (increase(outbox_cdc_events_restored_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "The stream of {{ $labels.job }} lost acknowledged messages, which have been republished"
          description: "Find out why nats-server lost them. Run: outbox-cdc verify"

      - alert: OutboxCDCDeadLetters
        expr: max by (job) (outbox_cdc_dead_letters) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} events of {{ $labels.job }} could not be delivered"
          description: "Run: outbox-cdc dead-letter list"

      - alert: OutboxCDCReconnecting
        expr: sum by (job, side) (increase(outbox_cdc_reconnects_total[10m])) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} is reconnecting frequently to {{ $labels.side }}"
