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
      - {series: 'outbox_cdc_verdict{job="pods", outbox="orders", instance="a", verdict="delivering"}', values: 1x30}
      - {series: 'outbox_cdc_verdict{job="pods", outbox="orders", instance="b", verdict="standby"}', values: 1x30}
      # billing is running, but not delivering.
      - {series: 'outbox_cdc_verdict{job="pods", outbox="billing", instance="c", verdict="nats-unreachable"}', values: 1x30}
      - {series: 'outbox_cdc_build_info{job="pods", outbox="billing", instance="c"}', values: 1x30}
      - {series: 'outbox_cdc_state{job="pods", outbox="billing", instance="c", state="streaming"}', values: 0x30}
      - {series: 'outbox_cdc_state{job="pods", outbox="billing", instance="c", state="standby"}', values: 0x30}
      # The pods of shipping were deleted.
      - {series: 'outbox_cdc_build_info{job="pods", outbox="shipping", instance="d"}', values: 1x5 stale}
      # The pods of returns have never started.
      - {series: 'up{job="pods", outbox="returns", instance="e"}', values: 0x30}
    promql_expr_test:
      - expr: group by (alertname, outbox) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="OutboxCDCNotDelivering", outbox="billing"}', value: 1}
          - {labels: '{alertname="OutboxCDCNoStandby", outbox="billing"}', value: 1}
          - {labels: '{alertname="OutboxCDCDown", outbox="shipping"}', value: 1}
          - {labels: '{alertname="OutboxCDCDown", outbox="returns"}', value: 1}

  - name: a stall fires although its verdict changes, and a job is enough to identify an outbox
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_state{job="orders", instance="a", state="streaming"}', values: 1x30}
      - {series: 'outbox_cdc_verdict{job="orders", instance="a", verdict="catching-up"}', values: 1x2 stale}
      - {series: 'outbox_cdc_verdict{job="orders", instance="a", verdict="stalled"}', values: _x3 1 stale}
      - {series: 'outbox_cdc_verdict{job="orders", instance="a", verdict="nats-unreachable"}', values: _x4 1x10}
    alert_rule_test:
      - alertname: OutboxCDCNotDelivering
        eval_time: 2m
        exp_alerts: []
      - alertname: OutboxCDCNotDelivering
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: orders, severity: critical}
            exp_annotations:
              summary: Events of orders are not being delivered
              description: "For the cause and the next step, run: outbox-cdc status"

  - name: an incident does not hide that there is no leader
    interval: 1m
    input_series:
      - {series: 'outbox_cdc_verdict{job="orders", instance="a", verdict="incident"}', values: 1x10}
      - {series: 'outbox_cdc_state{job="orders", instance="a", state="streaming"}', values: 1x4 0x6}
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
      - {series: 'outbox_cdc_verdict{job="orders", instance="a", verdict="unknown"}', values: 1x10}
      - {series: 'outbox_cdc_state{job="orders", instance="a", state="streaming"}', values: 1x10}
      - {series: 'outbox_cdc_verdict{job="orders", instance="b", verdict="dead-letters"}', values: 1x10}
      - {series: 'outbox_cdc_state{job="orders", instance="b", state="streaming"}', values: 0x10}
    promql_expr_test:
      - expr: count(ALERTS{alertname="OutboxCDCNotDelivering", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{value: 1}]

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
              summary: orders has lost events
              description: "To list them, run: outbox-cdc status"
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
