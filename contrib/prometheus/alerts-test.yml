# Unit tests of the alert rules: promtool test rules alerts-test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: an alert outlasts a change of leader, and stays within its cluster
    interval: 1m
    input_series:
      - series: 'mooseng_health_conditions{cluster="a", instance="m1", id="CHUNKS_ENDANGERED", severity="error"}'
        values: 0 1 1 1 stale
      - series: 'mooseng_health_conditions{cluster="a", instance="m2", id="CHUNKS_ENDANGERED", severity="error"}'
        values: _ _ _ _ 1 1 1 1 0
      - series: 'mooseng_health_conditions{cluster="b", instance="m1", id="CHUNKS_ENDANGERED", severity="error"}'
        values: 0x8
    alert_rule_test:
      - {eval_time: 5m, alertname: MooseNGChunksEndangered, exp_alerts: []}
      - eval_time: 6m
        alertname: MooseNGChunksEndangered
        exp_alerts:
          - exp_labels: {cluster: a, severity: critical, health_id: CHUNKS_ENDANGERED}
            exp_annotations:
              summary: "Chunks have one copy left."
              runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - {eval_time: 8m, alertname: MooseNGChunksEndangered, exp_alerts: []}

  - name: the severity of a finding selects the alert
    interval: 1m
    input_series:
      - series: 'mooseng_health_conditions{cluster="a", id="MASTER_DOWN", severity="warning"}'
        values: 0x5
      - series: 'mooseng_health_conditions{cluster="a", id="MASTER_DOWN", severity="error"}'
        values: 1x5
    alert_rule_test:
      - {eval_time: 5m, alertname: MooseNGMasterDown, exp_alerts: []}
      - eval_time: 5m
        alertname: MooseNGMasterDownCritical
        exp_alerts:
          - exp_labels: {cluster: a, severity: critical, health_id: MASTER_DOWN}
            exp_annotations:
              summary: "A master is unreachable, and the next failure stops the cluster."
              runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions

  - name: a cluster whose masters are all down has no leader
    interval: 1m
    input_series:
      - series: 'up{job="mooseng", cluster="a", instance="m1"}'
        values: 1 1 1 0x5
      - series: 'mooseng_raft_is_leader{job="mooseng", cluster="a", instance="m1"}'
        values: 1 1 1 stale
    alert_rule_test:
      - {eval_time: 2m, alertname: MooseNGNoLeader, exp_alerts: []}
      - eval_time: 5m
        alertname: MooseNGNoLeader
        exp_alerts:
          - exp_labels: {cluster: a, severity: critical, health_id: NO_LEADER}
            exp_annotations:
              summary: "No master is known to lead."
              runbook_url: file:///usr/share/doc/mooseng/docs/health.md#conditions
      - eval_time: 6m
        alertname: MooseNGDaemonDown
        exp_alerts:
          - exp_labels: {job: mooseng, cluster: a, instance: m1, severity: warning}
            exp_annotations:
              summary: "m1 does not answer scrapes."
              runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts

  - name: low space warns before it is critical
    interval: 1m
    input_series:
      - series: 'mooseng_cluster_capacity_bytes{cluster="a"}'
        values: 100x40
      - series: 'mooseng_cluster_free_bytes{cluster="a"}'
        values: 5x20 1x19
    alert_rule_test:
      - {eval_time: 20m, alertname: MooseNGOutOfSpace, exp_alerts: []}
      - eval_time: 20m
        alertname: MooseNGLowSpace
        exp_alerts:
          - exp_labels: {cluster: a, severity: warning}
            exp_annotations:
              summary: "Less than 10 % of the capacity is free."
              runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - eval_time: 30m
        alertname: MooseNGOutOfSpace
        exp_alerts:
          - exp_labels: {cluster: a, severity: critical}
            exp_annotations:
              summary: "Less than 2 % of the capacity is free."
              runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts

  - name: one damaged copy is reported for an hour
    interval: 1m
    input_series:
      - series: 'mooseng_disk_damaged_copies_total{instance="c1", disk="/d"}'
        values: 0x5 1x90
    alert_rule_test:
      - {eval_time: 5m, alertname: MooseNGDamagedCopies, exp_alerts: []}
      - eval_time: 10m
        alertname: MooseNGDamagedCopies
        exp_alerts:
          - exp_labels: {instance: c1, disk: /d, severity: warning}
            exp_annotations:
              summary: "c1 found damaged copies on /d."
              runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
      - {eval_time: 80m, alertname: MooseNGDamagedCopies, exp_alerts: []}

  - name: only the master with a slow log is reported
    interval: 1m
    input_series:
      - series: 'mooseng_raft_log_write_duration_seconds_bucket{instance="m1", le="0.131072"}'
        values: 0+90x20
      - series: 'mooseng_raft_log_write_duration_seconds_bucket{instance="m1", le="0.524288"}'
        values: 0+100x20
      - series: 'mooseng_raft_log_write_duration_seconds_bucket{instance="m1", le="+Inf"}'
        values: 0+100x20
      - series: 'mooseng_raft_log_write_duration_seconds_bucket{instance="m2", le="0.131072"}'
        values: 0+100x20
      - series: 'mooseng_raft_log_write_duration_seconds_bucket{instance="m2", le="0.524288"}'
        values: 0+100x20
      - series: 'mooseng_raft_log_write_duration_seconds_bucket{instance="m2", le="+Inf"}'
        values: 0+100x20
    alert_rule_test:
      - eval_time: 20m
        alertname: MooseNGSlowLog
        exp_alerts:
          - exp_labels: {instance: m1, severity: warning}
            exp_annotations:
              summary: "The metadata disk of m1 is slow."
              runbook_url: file:///usr/share/doc/mooseng/docs/metrics.md#alerts
