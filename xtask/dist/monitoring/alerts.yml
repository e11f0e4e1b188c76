# Alerts of Berth for Prometheus. docs/monitoring.md says how to use them, and how to add one.
groups:
  - name: berth-servers
    rules:
      - alert: BerthServerDown
        expr: up{job="berth-server"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The server {{ $labels.instance }} does not answer.
          runbook: docs/alerts/BerthServerDown.md

      - alert: BerthNoLeader
        expr: count by (cluster) (up{job="berth-server"}) unless on (cluster) berth_scheduler_leading_servers == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No server leads, so nothing starts.
          runbook: docs/alerts/BerthNoLeader.md

      - alert: BerthLeaderChangesOften
        expr: max by (cluster) (increase(berth_raft_leader_changes_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: The leader has changed more than five times in 15 minutes.
          runbook: docs/alerts/BerthLeaderChangesOften.md

      - alert: BerthWaitsForResume
        expr: max by (cluster) (berth_scheduler_awaited_resumes and berth_scheduler_leading_servers == 1) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The restored cluster starts nothing before `berth operator resume`.
          runbook: docs/alerts/BerthWaitsForResume.md

      - alert: BerthServerDiskLow
        expr: berth_scheduler_disk_shortage_level == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The disk of the server {{ $labels.instance }} is short of space.
          runbook: docs/alerts/BerthServerDiskLow.md

      - alert: BerthServerDiskFull
        expr: berth_scheduler_disk_shortage_level > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The disk of the server {{ $labels.instance }} is almost full.
          runbook: docs/alerts/BerthServerDiskFull.md

      - alert: BerthServerDiskSlow
        expr: histogram_quantile(0.99, rate(berth_raft_fsync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Durable writes of the server {{ $labels.instance }} take more than 250 ms.
          runbook: docs/alerts/BerthServerDiskSlow.md

      - alert: BerthOverloaded
        expr: rate(berth_raft_refused_proposals_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The server {{ $labels.instance }} keeps refusing requests.
          runbook: docs/alerts/BerthOverloaded.md

      - alert: BerthClockDoubted
        expr: berth_scheduler_doubted_clocks > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clock of the server {{ $labels.instance }} is not trusted.
          runbook: docs/alerts/BerthClockDoubted.md

      - alert: BerthSnapshotUnreadable
        expr: increase(berth_raft_unreadable_snapshots_total[6h]) > 0
        labels: { severity: warning }
        annotations:
          summary: The server {{ $labels.instance }} could not read back a snapshot.
          runbook: docs/alerts/BerthSnapshotUnreadable.md

  - name: berth-work
    rules:
      - alert: BerthSchedulesLate
        expr: >-
          max by (cluster) (berth_scheduler_timer_lag_seconds
          and berth_scheduler_leading_servers == 1 and berth_scheduler_awaited_resumes == 0) > 60
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The leader is more than a minute late with what is due.
          runbook: docs/alerts/BerthSchedulesLate.md

      - alert: BerthNothingRuns
        expr: >-
          max by (cluster) (berth_scheduler_waiting_tasks
          and berth_scheduler_leading_servers == 1 and berth_scheduler_live_attempts == 0) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Tasks wait, and none runs.
          runbook: docs/alerts/BerthNothingRuns.md

      - alert: BerthManyRunsFail
        expr: >-
          sum by (cluster) (increase(berth_scheduler_failed_runs_total[30m])) > 10
          and sum by (cluster) (increase(berth_scheduler_failed_runs_total[30m])) > sum by (cluster) (increase(berth_scheduler_ended_runs_total[30m])) / 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: More than half of all runs fail.
          runbook: docs/alerts/BerthManyRunsFail.md

      - alert: BerthNoticesFail
        expr: max by (cluster) (berth_scheduler_failed_notices and berth_scheduler_leading_servers == 1) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Messages about jobs do not reach people.
          runbook: docs/alerts/BerthNoticesFail.md

  - name: berth-nodes
    rules:
      - alert: BerthNoNodes
        expr: >-
          max by (cluster) ((berth_scheduler_waiting_tasks + berth_scheduler_live_attempts * (berth_scheduler_lost_nodes > bool 0))
          and berth_scheduler_leading_servers == 1 and berth_scheduler_usable_nodes == 0) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Tasks wait, and no node takes work.
          runbook: docs/alerts/BerthNoNodes.md

      - alert: BerthAgentDown
        expr: up{job="berth-agent"} == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The agent {{ $labels.instance }} does not answer.
          runbook: docs/alerts/BerthAgentDown.md

      - alert: BerthNodeLost
        expr: max by (cluster) (berth_scheduler_lost_nodes and berth_scheduler_leading_servers == 1) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The leader has no contact to a node.
          runbook: docs/alerts/BerthNodeLost.md

      - alert: BerthNodeTroubled
        expr: max by (cluster) (berth_scheduler_troubled_nodes and berth_scheduler_leading_servers == 1) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node is set aside and takes no work.
          runbook: docs/alerts/BerthNodeTroubled.md

      - alert: BerthNodeDiskLow
        expr: berth_agent_disk_free_bytes / berth_agent_disk_bytes < 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Less than 15 % of the disk of {{ $labels.instance }} is free.
          runbook: docs/alerts/BerthNodeDiskLow.md

      - alert: BerthTenantBarred
        expr: berth_agent_barred_tenants > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A tenant may leave no more files on {{ $labels.instance }}.
          runbook: docs/alerts/BerthTenantBarred.md

      - alert: BerthLeftoversStuck
        expr: berth_agent_stuck_directories + berth_agent_rogue_attempts > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The agent {{ $labels.instance }} cannot remove what tasks have left.
          runbook: docs/alerts/BerthLeftoversStuck.md

  - name: berth-logs
    rules:
      - alert: BerthLogsNotStored
        expr: berth_logs_failing > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The server {{ $labels.instance }} stores no logs of tasks.
          runbook: docs/alerts/BerthLogsNotStored.md

      - alert: BerthSearchBehind
        expr: berth_logs_unindexed_bytes > 50e6
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The index of {{ $labels.instance }} lacks many logs.
          runbook: docs/alerts/BerthSearchBehind.md
