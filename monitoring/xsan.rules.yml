# Alerts for Prometheus: docs/monitoring.md. Each says what to type. `xsan health` has the same with names and advice.
groups:
  - name: xsan
    rules:
      - alert: XsanDataLost
        expr: sum by (code) (xsan_health_problems{code=~"VOLUME_LOST|VOLUME_SUSPECT|DATA_DAMAGED"}) > 0
        labels:
          severity: critical
        annotations:
          summary: "Data is lost or damaged. `xsan health` says of which volumes, `xsan volume lost NAME` what to restore."

      - alert: XsanGuestsWait
        expr: sum by (code) (xsan_health_problems{code=~"POOL_STALLED|VOLUME_UNAVAILABLE|VOLUME_WAITS|METADATA_SILENT"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Reads or writes of guests wait, or the cluster cannot change anything. `xsan health` says for what."

      - alert: XsanRedundancyShort
        # A new leader, and a pool that is being checked, say nothing for a moment.
        expr: >
          min by (pool) (last_over_time(xsan_pool_survivable_failures[5m]))
          < max by (pool) (last_over_time(xsan_pool_tolerated_failures[5m]))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Pool {{ $labels.pool }} has less redundancy than it should: it survives {{ $value }} more losses. `xsan health` says why, `xsan job list` what is being rebuilt."

      - alert: XsanHostDown
        expr: min by (node) (xsan_node_up) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.node }} is down. `xsan node show {{ $labels.node }}` says since when and why."

      - alert: XsanPoolNearlyFull
        expr: sum by (code) (xsan_health_problems{code="NEARFULL"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A pool is more than 80 % full. `xsan health` says which, and when it will be full."

      - alert: XsanDiskFailed
        expr: sum by (code) (xsan_health_problems{code=~"DEVICE_FAILED|DEVICE_MISSING"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A disk has failed or is missing. `xsan health` says which, `xsan device replace DEVICE PATH` puts another one in its place."

      - alert: XsanSilent
        expr: absent(xsan_node_up)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No host tells Prometheus anything. Type `xsan status` on one of them."
