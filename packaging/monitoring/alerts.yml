# Prometheus alerting rules for Berth. See docs/guides/monitoring.md for how to use and extend them.
groups:
  - name: berth-servers
    rules:
      - alert: BerthServerDown
        expr: up{job="berth-server"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.instance }} is unreachable.
          runbook: docs/alerts/BerthServerDown.md

      - alert: BerthNoLeader
        expr: count by (cluster) (up{job="berth-server"}) unless on (cluster) berth_scheduler_leading_servers == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster has no leader, so no work can start.
          runbook: docs/alerts/BerthNoLeader.md

      - alert: BerthFrequentLeaderChanges
        expr: max by (cluster) (increase(berth_raft_leader_changes_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: The leader changed more than five times in 15 minutes.
          runbook: docs/alerts/BerthFrequentLeaderChanges.md

      - alert: BerthElectionsFailing
        expr: max by (cluster) (max_over_time(berth_raft_election_backoff_level[2m])) > 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Elections keep failing, so the servers have raised their election timeout.
          runbook: docs/alerts/BerthElectionsFailing.md

      - alert: BerthMemberUnhealthy
        expr: max by (cluster) (berth_raft_unhealthy_members) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A server's log does not advance, so the cluster has one copy fewer.
          runbook: docs/alerts/BerthMemberUnhealthy.md

      - alert: BerthPeerUnreachable
        expr: berth_raft_unreachable_peers > on (cluster) group_left max by (cluster) (berth_raft_unhealthy_members)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.instance }} cannot connect to a server that is not reported as unhealthy.
          runbook: docs/alerts/BerthPeerUnreachable.md

      - alert: BerthStandbyLagging
        expr: max by (cluster) (berth_scheduler_standby_lag_seconds) > 60
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A standby is more than a minute behind, so losing the active site could lose that much work.
          runbook: docs/alerts/BerthStandbyLagging.md

      - alert: BerthAwaitingResume
        expr: max by (cluster) (berth_scheduler_pending_resumes and berth_scheduler_leading_servers == 1) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The restored cluster is paused until `berth operator resume` is run.
          runbook: docs/alerts/BerthAwaitingResume.md

      - alert: BerthBackupTooOld
        expr: >-
          time() - max by (cluster) (berth_backup_newest_timestamp_seconds)
          > 2 * max by (cluster) (berth_backup_interval_seconds > 0)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: No scheduled backup has been stored for two intervals.
          runbook: docs/alerts/BerthBackupTooOld.md

      - alert: BerthServerDiskLow
        expr: berth_scheduler_disk_shortage_level == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.instance }} is low on disk space.
          runbook: docs/alerts/BerthServerDiskLow.md

      - alert: BerthServerDiskFull
        expr: berth_scheduler_disk_shortage_level > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Server {{ $labels.instance }} is almost out of disk space.
          runbook: docs/alerts/BerthServerDiskFull.md

      - alert: BerthServerDiskSlow
        expr: histogram_quantile(0.99, rate(berth_raft_fsync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The p99 fsync latency on server {{ $labels.instance }} exceeds 250 ms.
          runbook: docs/alerts/BerthServerDiskSlow.md

      - alert: BerthOverloaded
        expr: rate(berth_raft_rejected_proposals_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.instance }} is overloaded and rejecting requests.
          runbook: docs/alerts/BerthOverloaded.md

      - alert: BerthTenantNearShare
        expr: berth_scheduler_nearly_full_tenants > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A tenant has nearly used up its share of the state memory on {{ $labels.instance }}.
          runbook: docs/alerts/BerthTenantNearShare.md

      - alert: BerthRejectedRequests
        expr: increase(berth_auth_failed_requests_total[10m]) + increase(berth_auth_denied_requests_total[10m]) > 100
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.instance }} is rejecting many unauthenticated or unauthorized requests.
          runbook: docs/alerts/BerthRejectedRequests.md

      - alert: BerthConnectionFlood
        expr: rate(berth_auth_dropped_connections_total[5m]) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.instance }} keeps dropping unauthenticated connections.
          runbook: docs/alerts/BerthConnectionFlood.md

      - alert: BerthClockSkew
        expr: berth_scheduler_skewed_clocks > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Clock skew detected on server {{ $labels.instance }}.
          runbook: docs/alerts/BerthClockSkew.md

      - alert: BerthCertificateExpiring
        expr: >-
          (berth_scheduler_certificate_expiry_timestamp_seconds > 0) - time() < 21 * 86400
          or (berth_scheduler_node_certificate_expiry_timestamp_seconds > 0) - time() < 21 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The certificate of server {{ $labels.instance }} or of a node is not being renewed.
          runbook: docs/alerts/BerthCertificateExpiring.md

      - alert: BerthClusterTimeAhead
        expr: max by (cluster) (berth_scheduler_time_ahead_seconds and berth_scheduler_leading_servers == 1) > 60
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Cluster time is ahead of the wall clock, which delays schedules.
          runbook: docs/alerts/BerthClusterTimeAhead.md

      - alert: BerthSnapshotUnreadable
        expr: increase(berth_raft_unreadable_snapshots_total[6h]) > 0
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.instance }} wrote a snapshot that it could not read back.
          runbook: docs/alerts/BerthSnapshotUnreadable.md

  - name: berth-work
    rules:
      - alert: BerthSchedulesLate
        expr: >-
          max by (cluster) (berth_scheduler_timer_lag_seconds
          and berth_scheduler_leading_servers == 1 and berth_scheduler_pending_resumes == 0) > 60
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Schedules and timers are more than a minute overdue.
          runbook: docs/alerts/BerthSchedulesLate.md

      - alert: BerthSchedulingStalled
        expr: >-
          max by (cluster) (berth_scheduler_waiting_tasks
          and berth_scheduler_leading_servers == 1 and berth_scheduler_live_attempts == 0) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Tasks are queued, but none are running.
          runbook: docs/alerts/BerthSchedulingStalled.md

      - alert: BerthJobStalled
        expr: max without (instance) (berth_scheduler_stalled_jobs) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A date of a job cannot proceed without a person.
          runbook: docs/alerts/BerthJobStalled.md

      - alert: BerthHighRunFailureRate
        expr: >-
          sum by (cluster) (increase(berth_scheduler_failed_runs_total[30m])) > 10
          and sum by (cluster) (increase(berth_scheduler_failed_runs_total[30m])) > sum by (cluster) (increase(berth_scheduler_finished_runs_total[30m])) / 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: More than half of the recent runs failed.
          runbook: docs/alerts/BerthHighRunFailureRate.md

      - alert: BerthNotificationsFailing
        expr: max by (cluster) (berth_scheduler_failed_notifications and berth_scheduler_leading_servers == 1) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Notifications cannot be delivered.
          runbook: docs/alerts/BerthNotificationsFailing.md

  - name: berth-nodes
    rules:
      - alert: BerthNoNodes
        expr: >-
          max by (cluster) ((berth_scheduler_waiting_tasks + berth_scheduler_live_attempts * (berth_scheduler_lost_nodes > bool 0))
          and berth_scheduler_leading_servers == 1 and berth_scheduler_schedulable_nodes == 0) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Tasks are waiting, but no node is schedulable.
          runbook: docs/alerts/BerthNoNodes.md

      - alert: BerthAgentDown
        expr: up{job="berth-agent"} == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Agent {{ $labels.instance }} is unreachable.
          runbook: docs/alerts/BerthAgentDown.md

      - alert: BerthNodeLost
        expr: max by (cluster) (berth_scheduler_lost_nodes and berth_scheduler_leading_servers == 1) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The leader has lost contact with a node.
          runbook: docs/alerts/BerthNodeLost.md

      - alert: BerthNodeUnhealthy
        expr: max by (cluster) (berth_scheduler_unhealthy_nodes and berth_scheduler_leading_servers == 1) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node is unhealthy and is not accepting tasks.
          runbook: docs/alerts/BerthNodeUnhealthy.md

      - alert: BerthNodeDiskLow
        expr: berth_agent_disk_free_bytes / berth_agent_disk_bytes < 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.instance }} has less than 15% free disk space.
          runbook: docs/alerts/BerthNodeDiskLow.md

      - alert: BerthTenantOverDiskQuota
        expr: berth_agent_over_quota_tenants > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A tenant is over its disk quota on {{ $labels.instance }}.
          runbook: docs/alerts/BerthTenantOverDiskQuota.md

      - alert: BerthCleanupStuck
        expr: berth_agent_stuck_directories + berth_agent_orphan_attempts > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Agent {{ $labels.instance }} cannot clean up leftover task files or processes.
          runbook: docs/alerts/BerthCleanupStuck.md

  - name: berth-logs
    rules:
      - alert: BerthLogsNotStored
        expr: berth_logs_failing > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Server {{ $labels.instance }} cannot store task logs.
          runbook: docs/alerts/BerthLogsNotStored.md

      - alert: BerthSearchIndexLag
        expr: berth_logs_unindexed_bytes > 50e6
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The log search index on {{ $labels.instance }} is lagging.
          runbook: docs/alerts/BerthSearchIndexLag.md
