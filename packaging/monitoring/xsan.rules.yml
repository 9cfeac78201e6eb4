# Alerts for Prometheus: docs/monitoring.md. `xsan health` reports the same problems with names and advice.
groups:
  - name: xsan
    rules:
      - alert: XsanDataLost
        expr: sum by (code) (xsan_health_problems{code=~"VOLUME_LOST|VOLUME_SUSPECT|DATA_DAMAGED|COLD_DATA_LOST"}) > 0
        labels:
          severity: critical
        annotations:
          summary: "Data is lost or damaged. `xsan health` lists the volumes, and `xsan volume lost NAME` shows what to restore."

      - alert: XsanGuestsWait
        expr: sum by (code) (xsan_health_problems{code=~"POOL_STALLED|VOLUME_UNAVAILABLE|VOLUME_WAITS|METADATA_SILENT|METADATA_DIVERGED"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Guest I/O is blocked, or the cluster has lost quorum. `xsan health` shows the cause."

      - alert: XsanHealthError
        # Every error that the two rules above do not cover, such as a missing key, a full pool or an exhausted quota.
        expr: >
          sum by (code) (xsan_health_problems{severity="error",
          code!~"VOLUME_LOST|VOLUME_SUSPECT|DATA_DAMAGED|COLD_DATA_LOST|POOL_STALLED|VOLUME_UNAVAILABLE|VOLUME_WAITS|METADATA_SILENT|METADATA_DIVERGED"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "XSAN reports the error {{ $labels.code }}. `xsan health` names the affected objects and the remedy."

      - alert: XsanGuestLockedOut
        expr: sum by (code) (xsan_health_problems{code="VOLUME_LOCKED_OUT"}) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A guest cannot open its volume, which is in use on another host. `xsan health` names both."

      - alert: XsanRedundancyShort
        # A new leader, and a pool that is being checked, say nothing for a moment.
        expr: >
          min by (pool) (last_over_time(xsan_pool_survivable_failures[5m]))
          < max by (pool) (last_over_time(xsan_pool_tolerated_failures[5m]))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Pool {{ $labels.pool }} is degraded and tolerates {{ $value }} more failures. `xsan health` shows the cause, and `xsan job list` shows the rebuild."

      - alert: XsanHostDown
        expr: min by (node) (xsan_node_up) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.node }} is down. `xsan node show {{ $labels.node }}` shows since when and why."

      - alert: XsanPoolNearlyFull
        expr: sum by (code) (xsan_health_problems{code="NEARFULL"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A pool is at least 85 % full. `xsan health` names the pool and estimates when it will be full."

      - alert: XsanRebuildSpaceLow
        expr: sum by (code) (xsan_health_problems{code="REBUILD_SPACE_LOW",severity="warning"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A pool with a rebuild reserve could not be rebuilt after the next loss. `xsan health` names the pool."

      - alert: XsanRestartBlocked
        expr: sum by (code) (xsan_health_problems{code="RESTART_BLOCKED"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A node would not start again. `xsan health` names the setting or the file to correct."

      - alert: XsanCertificateFailing
        expr: sum by (code) (xsan_health_problems{code=~"CERTIFICATE_INVALID|CERTIFICATE_EXPIRING"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "An HTTPS certificate is unusable or expires soon. `xsan health` names the node and the file."

      - alert: XsanBackupFailing
        expr: sum by (code) (xsan_health_problems{code=~"BACKUP_FAILED|BACKUP_GUEST_SKIPPED|BACKUP_LATE|BACKUP_NO_NODE|BACKUP_VOLUME_SKIPPED",severity!="info"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "A scheduled backup has failed, is late, cannot run, or skips a volume or guest. `xsan health` names the schedule and the cause."

      - alert: XsanBackupUnverified
        expr: sum by (code) (xsan_health_problems{code=~"BACKUP_VERIFY_FAILED|BACKUP_VERIFY_LATE"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The verification of scheduled backups has found damage, has failed or is late. `xsan health` names the schedule and the cause."

      - alert: XsanJobFailed
        expr: sum by (code) (xsan_health_problems{code="JOB_FAILED",severity="warning"}) > 0
        labels:
          severity: warning
        annotations:
          summary: "A backup, restore or other job has failed. `xsan health` names the job and the cause."

      - alert: XsanGuestFrozen
        expr: sum by (code) (xsan_health_problems{code="GUEST_FROZEN"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A backup may have left a guest frozen. `xsan health` names the guest and the command that thaws it."

      - alert: XsanClockSkew
        expr: sum by (code) (xsan_health_problems{code="CLOCK_SKEW"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The clock of a host differs from the others. `xsan health` names the host."

      - alert: XsanDiskFailed
        # Without the leader's metrics, the hosts' own reports of failed disks are used.
        expr: >
          sum by (code) (xsan_health_problems{code=~"DEVICE_FAILED|DEVICE_MISSING"}) > 0
          or on () (sum(xsan_device_failed) > 0 unless on () xsan_reservable_iops)
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A disk has failed or is missing. `xsan health` names it, and `xsan device replace DEVICE PATH` replaces it."

      - alert: XsanDiskFailing
        expr: sum by (code) (xsan_health_problems{code=~"DEVICE_ERRORS|DEVICE_FAILING|DEVICE_SLOW"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A disk predicts its failure, has growing errors, or is very slow. `xsan health` names it."

      - alert: XsanTargetUnreachable
        # Covers the job "xsan", and any other job in which a target exports XSAN's metrics.
        expr: up == 0 and on (job) (up{job="xsan"} or xsan_node_up)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}. Check the daemon, `metrics_listen` and the firewall on that host."

      - alert: XsanLeaderMetricsAbsent
        # Only the metadata leader exports xsan_reservable_iops, and it always does.
        expr: count(xsan_node_up) unless count(xsan_reservable_iops)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus has no metrics from the metadata leader, so most XSAN alerts cannot fire. Run `xsan health`, and check that every host is a scrape target."

      - alert: XsanConnectionsRefused
        expr: increase(xsan_connections_refused_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refused connections ({{ $labels.service }}) because of a limit. The daemon's log names the limit."

      - alert: XsanSilent
        expr: absent(xsan_node_up)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus receives no metrics from any XSAN host. Run `xsan status` on one of them."
