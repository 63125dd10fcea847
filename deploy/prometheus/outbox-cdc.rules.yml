# Alert rules for outbox-cdc. Check them with: promtool check rules outbox-cdc.rules.yml
#
# The labels job, namespace and outbox together identify an outbox. A forwarder exports its slot name as
# outbox, so do not set a target label of that name. All forwarders of an outbox must share the job and the
# optional namespace. Outboxes with the same slot name must differ in one of them, or a healthy outbox hides
# one that has stopped.
#
# The thresholds assume that PostgreSQL has about 100 GiB of disk. Only a running forwarder exports
# slot metrics, so also monitor pg_replication_slots directly.
#
# A forwarder omits the gauges that it reads from PostgreSQL while it cannot read them. So that an
# outage does not resolve their alerts, last_over_time keeps the outbox's last value for an hour. It is
# applied after the aggregation, or the value of a pod that has been replaced would outlast the repair.
groups:
  - name: outbox-cdc
    rules:
      # It fires for a stall, an outage, a lost slot and missing events alike: whenever an outbox has no
      # leader, or the leader's verdict is critical. Two warnings count as well, because events may not arrive.
      # Incidents have a rule of their own.
      - alert: OutboxCDCNotDelivering
        expr: >-
          group by (job, namespace, outbox) (outbox_cdc_verdict)
          unless group by (job, namespace, outbox) (
          (outbox_cdc_verdict{level!="critical", verdict!~"unknown|no-consumer"} or outbox_cdc_verdict{verdict="incident"})
          and on (job, namespace, instance, outbox) outbox_cdc_state{state="streaming"} == 1
          )
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Events of {{ $labels.job }}/{{ $labels.outbox }} are not being delivered"
          description: "For the cause and the next step, run: outbox-cdc status"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#the-outbox-needs-attention

      - alert: OutboxCDCNoStandby
        expr: max by (job, namespace, outbox) (outbox_cdc_state{state="standby"}) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}/{{ $labels.outbox }} has no standby forwarder"
          description: "Start a second forwarder. If one is running, its /readyz reports why it is not ready."
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#no-forwarder-could-take-over

      # An outbox is expected if it was scraped within the last day. After you remove an outbox, silence this
      # alert for that long. The second term covers forwarders that have been down for longer, or have never
      # started. It needs the pod labels of deploy/kubernetes as target labels.
      - alert: OutboxCDCDown
        expr: >-
          (group by (job, namespace, outbox) (last_over_time(outbox_cdc_build_info[1d]))
          unless group by (job, namespace, outbox) (outbox_cdc_build_info))
          or
          (group by (job, namespace, app_kubernetes_io_instance) (up{app_kubernetes_io_name="outbox-cdc"})
          unless on (job, namespace, app_kubernetes_io_instance) last_over_time(outbox_cdc_build_info[1d]))
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No forwarder of {{ $labels.job }}{{ with or $labels.outbox $labels.app_kubernetes_io_instance }}/{{ . }}{{ end }} is running"
          description: "The systemd unit does not restart after exit code 2 or 3. Check the last lines of the log."
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#no-forwarder-is-running

      - alert: OutboxCDCAbsent
        expr: absent(outbox_cdc_build_info)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No outbox-cdc instance is being scraped"
          description: "Check that the forwarders are running, and that Prometheus lists them as targets."
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#no-forwarder-is-running

      - alert: OutboxCDCSlow
        expr: histogram_quantile(0.99, sum by (job, namespace, outbox, le) (rate(outbox_cdc_commit_to_ack_seconds_bucket[5m]))) > 5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The p99 commit-to-ack latency of {{ $labels.job }}/{{ $labels.outbox }} is {{ $value | humanizeDuration }}"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#delivery-is-behind

      # The slot has used three quarters of max_slot_wal_keep_size, or one quarter and will have used the
      # rest within an hour. The last term is 0 for any other slot, including one without a limit.
      - alert: OutboxCDCSlotLostSoon
        expr: >-
          last_over_time(max by (job, namespace, outbox) (
          outbox_cdc_slot_retained_bytes > outbox_cdc_slot_safe_bytes * 3
          or (outbox_cdc_slot_retained_bytes > outbox_cdc_slot_safe_bytes / 3
          and predict_linear(outbox_cdc_slot_safe_bytes[30m], 3600) < 0)
          or outbox_cdc_slot_retained_bytes * 0
          )[1h:30s]) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The slot of {{ $labels.job }}/{{ $labels.outbox }} is about to be lost"
          description: "Restore delivery or raise max_slot_wal_keep_size. For the cause, run: outbox-cdc status"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#the-slot-retains-wal

      - alert: OutboxCDCSlotRetained
        expr: last_over_time(max by (job, namespace, outbox) (outbox_cdc_slot_retained_bytes)[1h:30s]) > 10737418240
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The slot of {{ $labels.job }}/{{ $labels.outbox }} retains {{ $value | humanize1024 }}B of WAL"
          description: "Delivery is lagging, or a long-running transaction is open. Run: outbox-cdc slot show"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#the-slot-retains-wal

      # An incident is read from the servers, so this alert outlasts restarts until an operator accepts it.
      - alert: OutboxCDCIncident
        expr: last_over_time(max by (job, namespace, outbox, kind) (outbox_cdc_incident_events)[1h:30s]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }}/{{ $labels.outbox }} has {{ $labels.kind }} events"
          description: "To list them, run: outbox-cdc status"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#events-are-lost-or-orphaned

      # After a power failure of the whole node, a new pod republishes before its first scrape. Its counter
      # never increases, so the second term covers a series that is less than an hour old.
      - alert: OutboxCDCStreamRolledBack
        expr: >-
          sum by (job, namespace, outbox) (
          increase(outbox_cdc_events_restored_total[1h]) > 0
          or (outbox_cdc_events_restored_total > 0 unless last_over_time(outbox_cdc_events_restored_total[1h] offset 1h))
          )
        labels:
          severity: warning
        annotations:
          summary: "The stream of {{ $labels.job }}/{{ $labels.outbox }} lost acknowledged messages, which have been republished"
          description: "Find out why nats-server lost them. Run: outbox-cdc verify"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#the-stream-has-lost-its-newest-messages

      # The count remains after a repair, and falls only as the stream's older messages expire. The alert
      # therefore fires for an hour after the count has grown.
      - alert: OutboxCDCMessagesDeleted
        expr: >-
          max by (job, namespace, outbox) (outbox_cdc_stream_deleted_messages)
          > min_over_time(max by (job, namespace, outbox) (outbox_cdc_stream_deleted_messages)[1h:30s])
        labels:
          severity: warning
        annotations:
          summary: "Messages have been deleted from the stream of {{ $labels.job }}/{{ $labels.outbox }}"
          description: "To see whether events are missing, run: outbox-cdc verify"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#messages-were-deleted-from-the-stream

      - alert: OutboxCDCDeadLetters
        expr: last_over_time(max by (job, namespace, outbox) (outbox_cdc_dead_letters)[1h:30s]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} events of {{ $labels.job }}/{{ $labels.outbox }} could not be delivered"
          description: "They hold back the later events of their aggregates. Run: outbox-cdc dead-letter list"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#an-event-could-not-be-published

      # The delay leaves time for the held events to follow a retry.
      - alert: OutboxCDCHeldEvents
        expr: last_over_time(max by (job, namespace, outbox) (outbox_cdc_held_events)[1h:30s]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} events of {{ $labels.job }}/{{ $labels.outbox }} are held behind dead letters"
          description: "For the causes to correct before a retry, run: outbox-cdc dead-letter list"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#an-event-could-not-be-published

      - alert: OutboxCDCRetentionFailing
        expr: max by (job, namespace, outbox) (outbox_cdc_retention_failing) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The retention of {{ $labels.job }}/{{ $labels.outbox }} is failing, so its table keeps growing"
          description: "For the cause, run: outbox-cdc status"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#old-rows-are-not-deleted

      # These two use the metrics of package inbox, which the consuming service exports.
      - alert: OutboxCDCConsumerStalled
        expr: max by (job, namespace, consumer) (outbox_cdc_inbox_stalled) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Consumer {{ $labels.consumer }} holds events and makes no progress"
          description: "The reason is in its log, and in the label reason of outbox_cdc_inbox_stalled."
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#a-consumer-is-stuck

      - alert: OutboxCDCConsumerDeadLetters
        expr: sum without (stream) (max by (job, namespace, consumer, stream) (outbox_cdc_inbox_dead_letters)) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Consumer {{ $labels.consumer }} has {{ $value }} open dead letters"
          description: "To list them, run: SELECT * FROM inbox_dead_letter WHERE resolved_at IS NULL"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#a-consumer-could-not-handle-an-event

      # Each forwarder counts an outage once, however long it lasts, so this means that a connection flaps.
      - alert: OutboxCDCReconnecting
        expr: sum by (job, namespace, outbox, side) (increase(outbox_cdc_reconnects_total[10m])) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }}/{{ $labels.outbox }} is reconnecting frequently to {{ $labels.side }}"
          runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#a-server-is-unreachable
