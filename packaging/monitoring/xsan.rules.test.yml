# Run with: promtool test rules packaging/monitoring/xsan.rules.test.yml
rule_files: [xsan.rules.yml]
tests:
  - name: a healthy cluster is quiet while an unrelated target is down
    interval: 1m
    input_series:
      - { series: 'up{job="san",instance="h1"}', values: 1x10 }
      - { series: 'xsan_node_up{job="san",instance="h1",node="h1"}', values: 1x10 }
      - { series: 'xsan_reservable_iops{job="san",instance="h1"}', values: 0x10 }
      - { series: 'up{job="web",instance="w1"}', values: 0x10 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: []
  - name: a failed disk is reported while the leader is unreachable
    interval: 1m
    input_series:
      - { series: 'up{job="san",instance="h1"}', values: 1x10 }
      - { series: 'xsan_node_up{job="san",instance="h1",node="h1"}', values: 1x10 }
      - { series: 'up{job="san",instance="h2"}', values: 0x10 }
      - { series: 'xsan_device_failed{job="san",instance="h1",device="d"}', values: 1x10 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="XsanDiskFailed"}', value: 1 }
          - { labels: '{alertname="XsanLeaderMetricsAbsent"}', value: 1 }
          - { labels: '{alertname="XsanTargetUnreachable"}', value: 1 }
  - name: a leader that is not a target is reported
    interval: 1m
    input_series:
      - { series: 'up{job="san",instance="h1"}', values: 1x10 }
      - { series: 'xsan_node_up{job="san",instance="h1",node="h1"}', values: 1x10 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="XsanLeaderMetricsAbsent"}', value: 1 }
  - name: a cluster that was never reachable is reported
    interval: 1m
    input_series:
      - { series: 'up{job="xsan",instance="h1"}', values: 0x10 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="XsanSilent"}', value: 1 }
          - { labels: '{alertname="XsanTargetUnreachable"}', value: 1 }
  - name: every error raises exactly one alert
    interval: 1m
    input_series:
      - { series: 'up{job="san",instance="h1"}', values: 1x10 }
      - { series: 'xsan_node_up{job="san",instance="h1",node="h1"}', values: 1x10 }
      - { series: 'xsan_reservable_iops{job="san",instance="h1"}', values: 0x10 }
      - { series: 'xsan_health_problems{code="KEY_MISSING",severity="error"}', values: 3x10 }
      - { series: 'xsan_health_problems{code="POOL_FULL",severity="error"}', values: 1x10 }
      - { series: 'xsan_health_problems{code="VOLUME_WAITS",severity="error"}', values: 1x10 }
      - { series: 'xsan_health_problems{code="QUOTA_REACHED",severity="warning"}', values: 1x10 }
    promql_expr_test:
      - expr: count by (alertname, code) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="XsanGuestsWait",code="VOLUME_WAITS"}', value: 1 }
          - { labels: '{alertname="XsanHealthError",code="KEY_MISSING"}', value: 1 }
          - { labels: '{alertname="XsanHealthError",code="POOL_FULL"}', value: 1 }
  - name: lost cold data is reported at once, and lasting warnings after 15 minutes
    interval: 1m
    input_series:
      - { series: 'up{job="san",instance="h1"}', values: 1x20 }
      - { series: 'xsan_node_up{job="san",instance="h1",node="h1"}', values: 1x20 }
      - { series: 'xsan_reservable_iops{job="san",instance="h1"}', values: 0x20 }
      - { series: 'xsan_health_problems{code="COLD_DATA_LOST",severity="error"}', values: 1x20 }
      - { series: 'xsan_health_problems{code="RESTART_BLOCKED",severity="warning"}', values: 1x20 }
      - { series: 'xsan_health_problems{code="CERTIFICATE_EXPIRING",severity="warning"}', values: 1x20 }
      - { series: 'xsan_health_problems{code="CERTIFICATE_INVALID",severity="warning"}', values: 1x20 }
      - { series: 'xsan_health_problems{code="BACKUP_NO_NODE",severity="warning"}', values: 1x20 }
      - { series: 'xsan_health_problems{code="BACKUP_GUEST_SKIPPED",severity="info"}', values: 1x20 }
      - { series: 'xsan_health_problems{code="BACKUP_VERIFY_LATE",severity="warning"}', values: 1x20 }
      - { series: 'xsan_health_problems{code="CLOCK_SKEW",severity="warning"}', values: 1x20 }
    promql_expr_test:
      - expr: count by (alertname, code) (ALERTS{alertstate="firing"})
        eval_time: 0m
        exp_samples:
          - { labels: '{alertname="XsanDataLost",code="COLD_DATA_LOST"}', value: 1 }
      - expr: count by (alertname, code) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples:
          - { labels: '{alertname="XsanDataLost",code="COLD_DATA_LOST"}', value: 1 }
      - expr: count by (alertname, code) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="XsanDataLost",code="COLD_DATA_LOST"}', value: 1 }
          - { labels: '{alertname="XsanRestartBlocked",code="RESTART_BLOCKED"}', value: 1 }
          - { labels: '{alertname="XsanCertificateFailing",code="CERTIFICATE_EXPIRING"}', value: 1 }
          - { labels: '{alertname="XsanCertificateFailing",code="CERTIFICATE_INVALID"}', value: 1 }
          - { labels: '{alertname="XsanBackupFailing",code="BACKUP_NO_NODE"}', value: 1 }
          - { labels: '{alertname="XsanBackupUnverified",code="BACKUP_VERIFY_LATE"}', value: 1 }
          - { labels: '{alertname="XsanClockSkew",code="CLOCK_SKEW"}', value: 1 }
  - name: too little space for a rebuild is reported only for a pool with a reserve
    interval: 1m
    input_series:
      - { series: 'xsan_health_problems{code="REBUILD_SPACE_LOW",severity="info"}', values: 1x40 }
      - { series: 'xsan_health_problems{code="REBUILD_SPACE_LOW",severity="warning"}', values: 0x19 1x20 }
    promql_expr_test:
      - expr: count by (code) (ALERTS{alertstate="firing",alertname="XsanRebuildSpaceLow"})
        eval_time: 34m
        exp_samples: []
      - expr: count by (code) (ALERTS{alertstate="firing",alertname="XsanRebuildSpaceLow"})
        eval_time: 36m
        exp_samples:
          - { labels: '{code="REBUILD_SPACE_LOW"}', value: 1 }
  - name: a frozen guest is reported after one minute
    interval: 1m
    input_series:
      - { series: 'up{job="san",instance="h1"}', values: 1x2 }
      - { series: 'xsan_node_up{job="san",instance="h1",node="h1"}', values: 1x2 }
      - { series: 'xsan_reservable_iops{job="san",instance="h1"}', values: 0x2 }
      - { series: 'xsan_health_problems{code="GUEST_FROZEN",severity="warning"}', values: 1x2 }
    promql_expr_test:
      - expr: count by (alertname, code) (ALERTS{alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: count by (alertname, code) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="XsanGuestFrozen",code="GUEST_FROZEN"}', value: 1 }
  - name: refused connections are reported
    interval: 1m
    input_series:
      - { series: 'up{job="san",instance="h1"}', values: 1x10 }
      - { series: 'xsan_node_up{job="san",instance="h1",node="h1"}', values: 1x10 }
      - { series: 'xsan_reservable_iops{job="san",instance="h1"}', values: 0x10 }
      - { series: 'xsan_connections_refused_total{job="san",instance="h1",service="clients"}', values: 0+1x10 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="XsanConnectionsRefused"}', value: 1 }
