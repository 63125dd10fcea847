# Run with: promtool test rules outbox-cdc.rules.test.yml
#
# Several outboxes share one job, as they do when pods are scraped by annotation.
rule_files:
  - outbox-cdc.rules.yml

tests:
  - name: a healthy outbox hides no other
    interval: 1m
    input_series:
      # orders has a leader and a standby.
      - {series: 'outbox_cdc_build_info{job="pods", outbox="orders", instance="a"}', values: 1x30}
      - {series: 'outbox_cdc_state{job="pods", outbox="orders", instance="a", state="streaming"}', values: 1x30}
      - {series: 'outbox_cdc_state{job="pods", outbox="orders", instance="a", state="standby"}', values: 0x30}
      - {series: 'outbox_cdc_state{job="pods", outbox="orders", instance="b", state="streaming"}', values: 0x30}
      - {series: 'outbox_cdc_state{job="pods", outbox="orders", instance="b", state="standby"}', values: 1x30}
      - {series: 'outbox_cdc_verdict{job="pods", outbox="orders", instance="a", level="ok", verdict="delivering"}', values: 1x30}
      - {series: 'outbox_cdc_verdict{job="pods", outbox="orders", instance="b", level="neutral", verdict="standby"}', values: 1x30}
      # billing is running, but not delivering.
      - {series: 'outbox_cdc_verdict{job="pods", outbox="billing", instance="c", level="critical", verdict="nats-unreachable"}', values: 1x30}
      - {series: 'outbox_cdc_build_info{job="pods", outbox="billing", instance="c"}', values: 1x30}
      - {series: 'outbox_cdc_state{job="pods", outbox="billing", instance="c", state="streaming"}', values: 0x30}
      - {series: 'outbox_cdc_state{job="pods", outbox="billing", instance="c", state="standby"}', values: 0x30}
      # The pods of shipping were deleted.
      - {series: 'outbox_cdc_build_info{job="pods", outbox="shipping", instance="d"}', values: 1x5 stale}
    promql_expr_test:
      - expr: group by (alertname, outbox) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="OutboxCDCNotDelivering", outbox="billing"}', value: 1}
          - {labels: '{alertname="OutboxCDCNoStandby", outbox="billing"}', value: 1}
          - {labels: '{alertname="OutboxCDCDown", outbox="shipping"}', value: 1}

  - name: of several outboxes in one process, only those that have stopped alert
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_state{job="shop", instance="a", outbox="orders", state="streaming"}', values: 1x10}
      - {series: 'outbox_cdc_verdict{job="shop", instance="a", outbox="orders", level="ok", verdict="delivering"}', values: 1x10}
      - {series: 'outbox_cdc_state{job="shop", instance="a", outbox="payments", state="streaming"}', values: 0x10}
      - {series: 'outbox_cdc_verdict{job="shop", instance="a", outbox="payments", level="critical", verdict="stream-missing"}', values: 1x10}
      # The leader of orders must not count as one of refunds.
      - {series: 'outbox_cdc_state{job="shop", instance="a", outbox="refunds", state="streaming"}', values: 0x10}
      - {series: 'outbox_cdc_verdict{job="shop", instance="a", outbox="refunds", level="critical", verdict="incident"}', values: 1x10}
      # Run has returned for returns.
      - {series: 'outbox_cdc_build_info{job="shop", instance="a", outbox="orders"}', values: 1x10}
      - {series: 'outbox_cdc_build_info{job="shop", instance="a", outbox="returns"}', values: 1x2 stale}
    promql_expr_test:
      - expr: group by (alertname, outbox) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="OutboxCDCNotDelivering", outbox="payments"}', value: 1}
          - {labels: '{alertname="OutboxCDCNotDelivering", outbox="refunds"}', value: 1}
          - {labels: '{alertname="OutboxCDCDown", outbox="returns"}', value: 1}

  - name: the level decides for a verdict that the rules do not name
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_state{job="shop", instance="a", outbox="orders", state="streaming"}', values: 1x10}
      - {series: 'outbox_cdc_verdict{job="shop", instance="a", outbox="orders", level="warning", verdict="other"}', values: 1x10}
      - {series: 'outbox_cdc_state{job="shop", instance="a", outbox="payments", state="streaming"}', values: 1x10}
      - {series: 'outbox_cdc_verdict{job="shop", instance="a", outbox="payments", level="critical", verdict="other"}', values: 1x10}
    promql_expr_test:
      - expr: group by (outbox) (ALERTS{alertname="OutboxCDCNotDelivering"})
        eval_time: 4m
        exp_samples: [{labels: '{outbox="payments"}', value: 1}]

  - name: with pod-monitor.yaml, a Deployment that is down alerts once, although all have the same slot name
    interval: 1m
    input_series:
      - {series: 'up{job="orders", namespace="shop", app_kubernetes_io_name="outbox-cdc", pod="a"}', values: 1x10}
      - {series: 'up{job="orders", namespace="shop", app_kubernetes_io_name="outbox-cdc", pod="b"}', values: 0x10}
      - {series: 'outbox_cdc_build_info{job="orders", namespace="shop", app_kubernetes_io_name="outbox-cdc", pod="a", outbox="outbox"}', values: 1x10}
      # The pod of billing has crashed, and that of returns has never started.
      - {series: 'up{job="billing", namespace="shop", app_kubernetes_io_name="outbox-cdc", pod="c"}', values: 1x2 0x8}
      - {series: 'outbox_cdc_build_info{job="billing", namespace="shop", app_kubernetes_io_name="outbox-cdc", pod="c", outbox="outbox"}', values: 1x2 stale}
      - {series: 'up{job="returns", namespace="shop", app_kubernetes_io_name="outbox-cdc", pod="d"}', values: 0x10}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="OutboxCDCDown", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{job="billing"}', value: 1}
          - {labels: '{job="returns"}', value: 1}

  - name: with the annotations of outbox-cdc.yaml, pods that have never started alert, and other programs do not
    interval: 1m
    input_series:
      - {series: 'up{job="pods", namespace="shop", app_kubernetes_io_name="outbox-cdc", app_kubernetes_io_instance="orders"}', values: 1x10}
      - {series: 'outbox_cdc_build_info{job="pods", namespace="shop", app_kubernetes_io_name="outbox-cdc", app_kubernetes_io_instance="orders", outbox="outbox"}', values: 1x10}
      - {series: 'up{job="pods", namespace="shop", app_kubernetes_io_name="outbox-cdc", app_kubernetes_io_instance="returns"}', values: 0x10}
      - {series: 'up{job="pods", namespace="shop", app_kubernetes_io_name="web", app_kubernetes_io_instance="web"}', values: 0x10}
    alert_rule_test:
      - alertname: OutboxCDCDown
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: pods, namespace: shop, app_kubernetes_io_instance: returns, severity: critical}
            exp_annotations:
              summary: No forwarder of pods/returns is running
              description: The systemd unit does not restart after exit code 2 or 3. Check the last lines of the log.
              runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#no-forwarder-is-running

  - name: a stall fires although its verdict changes
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_state{job="orders", outbox="outbox", instance="a", state="streaming"}', values: 1x30}
      - {series: 'outbox_cdc_verdict{job="orders", outbox="outbox", instance="a", level="warning", verdict="catching-up"}', values: 1x2 stale}
      - {series: 'outbox_cdc_verdict{job="orders", outbox="outbox", instance="a", level="critical", verdict="stalled"}', values: _x3 1 stale}
      - {series: 'outbox_cdc_verdict{job="orders", outbox="outbox", instance="a", level="critical", verdict="nats-unreachable"}', values: _x4 1x10}
    alert_rule_test:
      - alertname: OutboxCDCNotDelivering
        eval_time: 2m
        exp_alerts: []
      - alertname: OutboxCDCNotDelivering
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: orders, outbox: outbox, severity: critical}
            exp_annotations:
              summary: Events of orders/outbox are not being delivered
              description: "For the cause and the next step, run: outbox-cdc status"
              runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#the-outbox-needs-attention

  - name: missing events alert although the leader is streaming
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_verdict{job="orders", outbox="outbox", instance="a", level="critical", verdict="missing"}', values: 1x10}
      - {series: 'outbox_cdc_state{job="orders", outbox="outbox", instance="a", state="streaming"}', values: 1x10}
    promql_expr_test:
      - expr: count(ALERTS{alertname="OutboxCDCNotDelivering", alertstate="firing"})
        eval_time: 4m
        exp_samples: [{value: 1}]

  - name: an incident does not hide that there is no leader
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_verdict{job="orders", outbox="outbox", instance="a", level="critical", verdict="incident"}', values: 1x10}
      - {series: 'outbox_cdc_state{job="orders", outbox="outbox", instance="a", state="streaming"}', values: 1x4 0x6}
    promql_expr_test:
      - expr: count(ALERTS{alertname="OutboxCDCNotDelivering"})
        eval_time: 4m
        exp_samples: []
      - expr: count(ALERTS{alertname="OutboxCDCNotDelivering", alertstate="firing"})
        eval_time: 8m
        exp_samples: [{value: 1}]

  - name: a standby's verdict does not hide the leader's
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_verdict{job="orders", outbox="outbox", instance="a", level="warning", verdict="unknown"}', values: 1x10}
      - {series: 'outbox_cdc_state{job="orders", outbox="outbox", instance="a", state="streaming"}', values: 1x10}
      - {series: 'outbox_cdc_verdict{job="orders", outbox="outbox", instance="b", level="warning", verdict="dead-letters"}', values: 1x10}
      - {series: 'outbox_cdc_state{job="orders", outbox="outbox", instance="b", state="streaming"}', values: 0x10}
    promql_expr_test:
      - expr: count(ALERTS{alertname="OutboxCDCNotDelivering", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{value: 1}]

  - name: a leader that waits for a standby server is not delivering
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_verdict{job="orders", outbox="outbox", instance="a", level="critical", verdict="waiting-for-standby"}', values: 1x10}
      - {series: 'outbox_cdc_state{job="orders", outbox="outbox", instance="a", state="streaming"}', values: 1x10}
    promql_expr_test:
      - expr: count(ALERTS{alertname="OutboxCDCNotDelivering", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{value: 1}]

  - name: held events alert once until they are released
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_held_events{job="orders", outbox="outbox", instance="a"}', values: 7x10 0x5}
      - {series: 'outbox_cdc_held_events{job="orders", outbox="outbox", instance="b"}', values: 7x10 0x5}
    alert_rule_test:
      - alertname: OutboxCDCHeldEvents
        eval_time: 4m
        exp_alerts: []
      - alertname: OutboxCDCHeldEvents
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: orders, outbox: outbox, severity: critical}
            exp_annotations:
              summary: 7 events of orders/outbox are held behind dead letters
              description: "For the causes to correct before a retry, run: outbox-cdc dead-letter list"
              runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#an-event-could-not-be-published
      - alertname: OutboxCDCHeldEvents
        eval_time: 11m
        exp_alerts: []

  - name: an incident alerts once until it is accepted
    interval: 1m
    input_series:
      # Both forwarders report the incident from their first scrape on. It is accepted after two hours.
      - {series: 'outbox_cdc_incident_events{job="pods", outbox="orders", instance="a", kind="lost"}', values: 3x120 0x10}
      - {series: 'outbox_cdc_incident_events{job="pods", outbox="orders", instance="b", kind="lost"}', values: 3x120 0x10}
      - {series: 'outbox_cdc_incident_events{job="pods", outbox="orders", instance="a", kind="orphaned"}', values: 0x130}
      - {series: 'outbox_cdc_incident_events{job="pods", outbox="billing", instance="c", kind="lost"}', values: 0x130}
    alert_rule_test:
      - alertname: OutboxCDCIncident
        eval_time: 0m
        exp_alerts: &lost
          - exp_labels: {job: pods, outbox: orders, kind: lost, severity: critical}
            exp_annotations:
              summary: pods/orders has lost events
              description: "To list them, run: outbox-cdc status"
              runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#events-are-lost-or-orphaned
      - alertname: OutboxCDCIncident
        eval_time: 2h
        exp_alerts: *lost
      - alertname: OutboxCDCIncident
        eval_time: 2h1m
        exp_alerts: []

  - name: a consumer alerts while it is stalled for any reason, and for its dead letters
    interval: 30s
    input_series:
      - {series: 'outbox_cdc_inbox_stalled{job="shop", consumer="billing", reason="takeover"}', values: 1 1 0x10}
      - {series: 'outbox_cdc_inbox_stalled{job="shop", consumer="billing", reason="locked"}', values: 0 0 1 1 0x8}
      - {series: 'outbox_cdc_inbox_dead_letters{job="shop", consumer="billing"}', values: 2x11}
    alert_rule_test:
      - alertname: OutboxCDCConsumerStalled
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: shop, consumer: billing, severity: critical}
            exp_annotations:
              summary: Consumer billing holds events and makes no progress
              description: The reason is in its log, and in the label reason of outbox_cdc_inbox_stalled.
              runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#a-consumer-is-stuck
      - alertname: OutboxCDCConsumerStalled
        eval_time: 3m
        exp_alerts: []
      - alertname: OutboxCDCConsumerDeadLetters
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: shop, consumer: billing, severity: warning}
            exp_annotations:
              summary: Consumer billing has 2 open dead letters
              description: "To list them, run: SELECT * FROM inbox_dead_letter WHERE resolved_at IS NULL"
              runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#a-consumer-could-not-handle-an-event

  - name: consumers are told apart, and their alerts need a minute and end with the cause
    interval: 1m
    input_series:
      # One of billing's two processes is stalled. Its dead letter is resolved after five minutes.
      - {series: 'outbox_cdc_inbox_stalled{job="shop", consumer="billing", instance="a", reason="locked"}', values: 1x5 0x5}
      - {series: 'outbox_cdc_inbox_stalled{job="shop", consumer="billing", instance="b", reason="locked"}', values: 0x11}
      - {series: 'outbox_cdc_inbox_dead_letters{job="shop", consumer="billing", instance="a"}', values: 1x5 0x5}
      - {series: 'outbox_cdc_inbox_dead_letters{job="shop", consumer="billing", instance="b"}', values: 1x5 0x5}
      - {series: 'outbox_cdc_inbox_stalled{job="shop", consumer="shipping", instance="c", reason="locked"}', values: 0x11}
      - {series: 'outbox_cdc_inbox_dead_letters{job="shop", consumer="shipping", instance="c"}', values: 0x11}
    promql_expr_test:
      - expr: &consumers count by (alertname, consumer) (ALERTS{alertname=~"OutboxCDCConsumer.*", alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: *consumers
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="OutboxCDCConsumerStalled", consumer="billing"}', value: 1}
          - {labels: '{alertname="OutboxCDCConsumerDeadLetters", consumer="billing"}', value: 1}
      - expr: *consumers
        eval_time: 6m
        exp_samples: []

  - name: an outage of PostgreSQL resolves no alert, and a repair resolves all although the pod was replaced
    interval: 1m
    input_series:
      # PostgreSQL is unreachable from minute 11 to 40. Pod b then finds that all is well.
      - {series: 'outbox_cdc_dead_letters{job="orders", outbox="outbox", instance="a"}', values: 1x10 stale}
      - {series: 'outbox_cdc_incident_events{job="orders", outbox="outbox", instance="a", kind="lost"}', values: 3x10 stale}
      - {series: 'outbox_cdc_slot_retained_bytes{job="orders", outbox="outbox", instance="a"}', values: 45e9x10 stale}
      - {series: 'outbox_cdc_slot_safe_bytes{job="orders", outbox="outbox", instance="a"}', values: 5e9x10 stale}
      - {series: 'outbox_cdc_dead_letters{job="orders", outbox="outbox", instance="b"}', values: _x41 0x5}
      - {series: 'outbox_cdc_incident_events{job="orders", outbox="outbox", instance="b", kind="lost"}', values: _x41 0x5}
      - {series: 'outbox_cdc_slot_retained_bytes{job="orders", outbox="outbox", instance="b"}', values: _x41 1e6x5}
      - {series: 'outbox_cdc_slot_safe_bytes{job="orders", outbox="outbox", instance="b"}', values: _x41 50e9x5}
    promql_expr_test:
      - expr: &orders group by (alertname) (ALERTS{job="orders", alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="OutboxCDCDeadLetters"}', value: 1}
          - {labels: '{alertname="OutboxCDCIncident"}', value: 1}
          - {labels: '{alertname="OutboxCDCSlotLostSoon"}', value: 1}
          - {labels: '{alertname="OutboxCDCSlotRetained"}', value: 1}
      - expr: *orders
        eval_time: 41m
        exp_samples: []

  - name: a slot is in danger by its share of the limit, whatever that is
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_slot_retained_bytes{job="small-and-healthy", outbox="outbox"}', values: 1e6x30}
      - {series: 'outbox_cdc_slot_safe_bytes{job="small-and-healthy", outbox="outbox"}', values: 255e6x30}
      - {series: 'outbox_cdc_slot_retained_bytes{job="small-and-full", outbox="outbox"}', values: 200e6x30}
      - {series: 'outbox_cdc_slot_safe_bytes{job="small-and-full", outbox="outbox"}', values: 56e6x30}
      - {series: 'outbox_cdc_slot_retained_bytes{job="half-full", outbox="outbox"}', values: 5e9x30}
      - {series: 'outbox_cdc_slot_safe_bytes{job="half-full", outbox="outbox"}', values: 5e9x30}
      - {series: 'outbox_cdc_slot_retained_bytes{job="filling", outbox="outbox"}', values: 0+200e6x30}
      - {series: 'outbox_cdc_slot_safe_bytes{job="filling", outbox="outbox"}', values: 10e9-200e6x30}
      # The trend of a few minutes says little about an hour.
      - {series: 'outbox_cdc_slot_retained_bytes{job="just-started", outbox="outbox"}', values: _x16 0+8e6x4}
      - {series: 'outbox_cdc_slot_safe_bytes{job="just-started", outbox="outbox"}', values: _x16 256e6-8e6x4}
      - {series: 'outbox_cdc_slot_retained_bytes{job="limit-removed", outbox="outbox"}', values: 200e6x30}
      - {series: 'outbox_cdc_slot_safe_bytes{job="limit-removed", outbox="outbox"}', values: 56e6x10 stale}
    promql_expr_test:
      - expr: group by (job) (ALERTS{alertname="OutboxCDCSlotLostSoon", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{job="small-and-full"}', value: 1}
          - {labels: '{job="filling"}', value: 1}

  - name: a rollback alerts for an hour, even if the pod republishes before its first scrape
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_events_restored_total{job="running", outbox="outbox"}', values: 0x129 50x70}
      - {series: 'outbox_cdc_events_restored_total{job="replaced", outbox="outbox"}', values: _x130 50x70}
      - {series: 'outbox_cdc_events_restored_total{job="long-ago", outbox="outbox"}', values: 50x200}
      - {series: 'outbox_cdc_events_restored_total{job="new-and-healthy", outbox="outbox"}', values: _x130 0x70}
    promql_expr_test:
      - expr: &rollbacks group by (job) (ALERTS{alertname="OutboxCDCStreamRolledBack", alertstate="firing"})
        eval_time: 135m
        exp_samples:
          - {labels: '{job="running"}', value: 1}
          - {labels: '{job="replaced"}', value: 1}
      - expr: *rollbacks
        eval_time: 195m
        exp_samples: []

  - name: deleted messages alert for an hour after their count has grown
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_stream_deleted_messages{job="grown", outbox="outbox"}', values: 0x69 1x80}
      - {series: 'outbox_cdc_stream_deleted_messages{job="grown-after-expiry", outbox="outbox"}', values: 5x59 2x9 3x80}
      - {series: 'outbox_cdc_stream_deleted_messages{job="expiring", outbox="outbox"}', values: 5x69 2x80}
      - {series: 'outbox_cdc_stream_deleted_messages{job="new-pod", outbox="outbox", instance="a"}', values: 3x60 stale}
      - {series: 'outbox_cdc_stream_deleted_messages{job="new-pod", outbox="outbox", instance="b"}', values: _x70 3x80}
    promql_expr_test:
      - expr: &deletions group by (job) (ALERTS{alertname="OutboxCDCMessagesDeleted", alertstate="firing"})
        eval_time: 75m
        exp_samples:
          - {labels: '{job="grown"}', value: 1}
          - {labels: '{job="grown-after-expiry"}', value: 1}
      - expr: *deletions
        eval_time: 135m
        exp_samples: []

  - name: a retention that keeps failing alerts, and one that recovers does not
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_retention_failing{job="orders", outbox="outbox"}', values: 1x20}
      - {series: 'outbox_cdc_retention_failing{job="billing", outbox="outbox"}', values: 1x5 0x15}
    promql_expr_test:
      - expr: group by (job) (ALERTS{alertname="OutboxCDCRetentionFailing", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{job="orders"}', value: 1}

  - name: a flapping connection alerts for its server, and a single outage does not
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_reconnects_total{job="orders", outbox="outbox", side="nats"}', values: 0+1x20}
      - {series: 'outbox_cdc_reconnects_total{job="orders", outbox="outbox", side="postgres"}', values: 0x10 1x10}
    alert_rule_test:
      - alertname: OutboxCDCReconnecting
        eval_time: 18m
        exp_alerts:
          - exp_labels: {job: orders, outbox: outbox, side: nats, severity: warning}
            exp_annotations:
              summary: orders/outbox is reconnecting frequently to nats
              runbook_url: https://github.com/outbox-cdc/outbox-cdc/blob/main/docs/guides/troubleshooting.md#a-server-is-unreachable

  - name: slow delivery alerts, and so does a Prometheus that scrapes no build_info
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_commit_to_ack_seconds_bucket{job="slow", outbox="outbox", le="5"}', values: 0+90x20}
      - {series: 'outbox_cdc_commit_to_ack_seconds_bucket{job="slow", outbox="outbox", le="10"}', values: 0+100x20}
      - {series: 'outbox_cdc_commit_to_ack_seconds_bucket{job="slow", outbox="outbox", le="+Inf"}', values: 0+100x20}
      - {series: 'outbox_cdc_commit_to_ack_seconds_bucket{job="fast", outbox="outbox", le="5"}', values: 0+100x20}
      - {series: 'outbox_cdc_commit_to_ack_seconds_bucket{job="fast", outbox="outbox", le="10"}', values: 0+100x20}
      - {series: 'outbox_cdc_commit_to_ack_seconds_bucket{job="fast", outbox="outbox", le="+Inf"}', values: 0+100x20}
    promql_expr_test:
      - expr: group by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="OutboxCDCSlow", job="slow"}', value: 1}
          - {labels: '{alertname="OutboxCDCAbsent"}', value: 1}
