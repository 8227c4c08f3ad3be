# Prometheus alerting rules for Roster. Add this file to `rule_files`, and scrape each cluster in a job of its own whose
# name starts with "roster". The runbooks are in docs/operations.md.
groups:
  - name: roster
    rules:
      - alert: RosterAlarm
        expr: roster_alarm{kind=~"NO_QUORUM|OTHER_CLUSTER|LOG_DIVERGED|STATE_MISMATCH|MEMBER_QUARANTINED|DISK_FULL|DISK_SPACE_LOW|INSTANCES_KEPT"} == 1
        for: 1m
        labels: {severity: critical}
        annotations: &alarm
          summary: "{{ $labels.instance }} has raised {{ $labels.kind }}"
          description: "`roster cluster status` shows the details, and what to do."
          runbook: "docs/operations.md#{{ $labels.kind | toLower }}"
      - alert: RosterAlarm
        expr: roster_alarm{kind!~"NO_QUORUM|OTHER_CLUSTER|LOG_DIVERGED|STATE_MISMATCH|MEMBER_QUARANTINED|DISK_FULL|DISK_SPACE_LOW|INSTANCES_KEPT|UPGRADE_INCOMPLETE"} == 1
        for: 1m
        labels: {severity: warning}
        annotations: *alarm
      # Every rolling upgrade raises this alarm for a while.
      - alert: RosterAlarm
        expr: roster_alarm{kind="UPGRADE_INCOMPLETE"} == 1
        for: 1h
        labels: {severity: info}
        annotations: *alarm

      - alert: RosterNodeDown
        expr: up{job=~"roster.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}"
          runbook: "docs/operations.md#member_unreachable"

      # This also fires if all nodes are down.
      - alert: RosterNoLeader
        expr: count by (job) (up{job=~"roster.*"}) unless on (job) roster_is_leader == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader, so writes fail"
          runbook: "docs/operations.md#no_quorum"

      # Clusters of one or two voters never tolerate a failure, so they are exempt.
      - alert: RosterNextFailureStopsWrites
        expr: |
          sum by (job) (roster_is_voter * roster_ready) <= floor(max by (job) (roster_voters) / 2) + 1
          and max by (job) (roster_voters) > 2
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no voter to spare"
          runbook: "docs/operations.md#member_unreachable"

      - alert: RosterFrequentElections
        expr: max by (job) (increase(roster_leader_changes_total[10m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has had more than 3 elections in 10 minutes"
          runbook: "docs/operations.md#hardware-and-limits"

      # Only the leader counts an expiry. The share refers to the instances from before the expiry.
      - alert: RosterMassExpiry
        expr: |
          sum by (job) (increase(roster_expired_instances_total[1m]))
            > 0.1 * max by (job) (sum by (job, instance) (roster_instances offset 1m))
          and sum by (job) (increase(roster_expired_instances_total[1m])) >= 5
        labels: {severity: critical}
        annotations:
          summary: "More than 10% of the instances in {{ $labels.job }} have expired within a minute"
          runbook: "docs/operations.md#instance-disappeared-although-its-process-is-running"

      # A node that is cut off doesn't learn that a service has returned, so only ready ones count.
      - alert: RosterServiceLost
        expr: max by (job) (roster_lost_services * roster_ready) > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} of the services in {{ $labels.job }} lost all instances"
          description: "`roster services --lost -A` lists them. Start each, or run `roster dismiss -n NAMESPACE SERVICE`."
          runbook: "docs/operations.md#lost-services"

      # The delay allows for a service that is starting, or drained for a deployment.
      - alert: RosterServiceUnavailable
        expr: max by (job) (roster_unavailable_services * roster_ready) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} of the services in {{ $labels.job }} have no instance that callers can reach"
          description: "`roster services -A` marks them. Their instances are down, starting, drained or have weight 0."
          runbook: "docs/operations.md#lost-services"

      # Only the node that a backup was confirmed to knows its time, so a recent value still counts while that node is down.
      # A node without any reports +Inf.
      - alert: RosterBackupOld
        expr: |
          min by (job) (roster_backup_age_seconds) > 26 * 3600
          and min by (job) (min_over_time(roster_backup_age_seconds[1d])) > 2 * 3600
          and (
            min by (job) (min_over_time(roster_backup_age_seconds[7d])) < Inf
            or max by (job) (roster_keys offset 1d) > 0
          )
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has had no backup for more than a day"
          runbook: "docs/operations.md#old-backups"

      - alert: RosterSlowFsync
        expr: histogram_quantile(0.99, rate(roster_log_fsync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "1% of the log writes on {{ $labels.instance }} take more than 100 ms"
          runbook: "docs/operations.md#disk_slow"

      - alert: RosterDiskFillingUp
        expr: predict_linear(roster_disk_usable_bytes[30m], 3600) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within an hour"
          runbook: "docs/operations.md#disk_space_low"

      - alert: RosterKeysNearLimit
        expr: max by (job) (roster_key_bytes / roster_key_bytes_limit) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The stored keys in {{ $labels.job }} use more than 80% of their limit"
          runbook: "docs/operations.md#database-space-exceeded"

      - alert: RosterConnectionsNearLimit
        expr: roster_client_connections / roster_client_connections_limit > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses more than 80% of its client connections"
          runbook: "docs/operations.md#client-limit-reached"
