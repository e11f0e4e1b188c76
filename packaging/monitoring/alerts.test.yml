# Each test simulates two clusters for an hour. The alert must fire only for the faulty one. Run `cargo xtask test docs`.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="berth-server",cluster="healthy"}', values: 1x60 }
      - { series: 'up{job="berth-server",cluster="faulty"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthServerDown",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'up{job="berth-server",cluster="healthy"}', values: 1x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="healthy"}', values: 1x60 }
      - { series: 'up{job="berth-server",cluster="faulty"}', values: 0+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="faulty"}', values: 1 stale }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNoLeader",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_raft_leader_changes_total{cluster="healthy"}', values: 1x50 4x9 }
      - { series: 'berth_raft_leader_changes_total{cluster="faulty"}', values: 0+1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthFrequentLeaderChanges",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_scheduler_pending_resumes{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="faulty"}', values: 1x60 }
      - { series: 'berth_scheduler_pending_resumes{cluster="faulty"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthAwaitingResume",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_backup_interval_seconds{cluster="healthy"}', values: 600x60 }
      - { series: 'berth_backup_newest_timestamp_seconds{cluster="healthy"}', values: 0+50x60 }
      - { series: 'berth_backup_interval_seconds{cluster="disabled"}', values: 0+0x60 }
      - { series: 'berth_backup_newest_timestamp_seconds{cluster="disabled"}', values: 0+0x60 }
      - { series: 'berth_backup_interval_seconds{cluster="faulty"}', values: 600x60 }
      - { series: 'berth_backup_newest_timestamp_seconds{cluster="faulty"}', values: 60x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthBackupTooOld",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_stalled_jobs{cluster="healthy",instance="a"}', values: 0+0x57 1 1 1 }
      - { series: 'berth_scheduler_stalled_jobs{cluster="faulty",instance="a"}', values: 1x60 }
      - { series: 'berth_scheduler_stalled_jobs{cluster="faulty",instance="b"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthJobStalled",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_nearly_full_tenants{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_scheduler_nearly_full_tenants{cluster="faulty"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthTenantNearShare",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_disk_shortage_level{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_scheduler_disk_shortage_level{cluster="faulty"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthServerDiskLow",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_disk_shortage_level{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_scheduler_disk_shortage_level{cluster="faulty"}', values: 2x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthServerDiskFull",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_raft_fsync_seconds_bucket{le="0.1",cluster="healthy"}', values: 0+9x60 }
      - { series: 'berth_raft_fsync_seconds_bucket{le="1.0",cluster="healthy"}', values: 0+9x60 }
      - { series: 'berth_raft_fsync_seconds_bucket{le="+Inf",cluster="healthy"}', values: 0+9x60 }
      - { series: 'berth_raft_fsync_seconds_bucket{le="0.1",cluster="faulty"}', values: 0+0x60 }
      - { series: 'berth_raft_fsync_seconds_bucket{le="1.0",cluster="faulty"}', values: 0+9x60 }
      - { series: 'berth_raft_fsync_seconds_bucket{le="+Inf",cluster="faulty"}', values: 0+9x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthServerDiskSlow",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_raft_rejected_proposals_total{cluster="healthy"}', values: 0+0x55 9x4 }
      - { series: 'berth_raft_rejected_proposals_total{cluster="faulty"}', values: 0+9x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthOverloaded",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_auth_failed_requests_total{cluster="healthy"}', values: 0+2x60 }
      - { series: 'berth_auth_denied_requests_total{cluster="healthy"}', values: 0+2x60 }
      - { series: 'berth_auth_failed_requests_total{cluster="faulty"}', values: 0+0x55 300x4 }
      - { series: 'berth_auth_denied_requests_total{cluster="faulty"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthRejectedRequests",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_auth_dropped_connections_total{cluster="healthy"}', values: 0+0x55 900x4 }
      - { series: 'berth_auth_dropped_connections_total{cluster="faulty"}', values: 0+900x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthConnectionFlood",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_skewed_clocks{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_scheduler_skewed_clocks{cluster="faulty"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthClockSkew",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_scheduler_time_ahead_seconds{cluster="healthy"}', values: 5x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="faulty"}', values: 1x60 }
      - { series: 'berth_scheduler_time_ahead_seconds{cluster="faulty"}', values: 3600x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthClusterTimeAhead",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_raft_election_backoff_level{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_raft_election_backoff_level{cluster="faulty"}', values: 3x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthElectionsFailing",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_raft_unhealthy_members{cluster="healthy"}', values: 0+0x57 1x2 }
      - { series: 'berth_raft_unhealthy_members{cluster="faulty"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthMemberUnhealthy",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_standby_lag_seconds{cluster="healthy"}', values: 1x59 90 }
      - { series: 'berth_scheduler_standby_lag_seconds{cluster="faulty"}', values: 0+60x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthStandbyLagging",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_raft_unreachable_peers{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_raft_unhealthy_members{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_raft_unreachable_peers{cluster="faulty"}', values: 1x60 }
      - { series: 'berth_raft_unhealthy_members{cluster="faulty"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthPeerUnreachable",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_raft_unreadable_snapshots_total{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_raft_unreadable_snapshots_total{cluster="faulty"}', values: 0+0x9 1x50 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthSnapshotUnreadable",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_scheduler_timer_lag_seconds{cluster="healthy"}', values: 90x60 }
      - { series: 'berth_scheduler_pending_resumes{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="faulty"}', values: 1x60 }
      - { series: 'berth_scheduler_timer_lag_seconds{cluster="faulty"}', values: 90x60 }
      - { series: 'berth_scheduler_pending_resumes{cluster="faulty"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthSchedulesLate",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_scheduler_waiting_tasks{cluster="healthy"}', values: 5x60 }
      - { series: 'berth_scheduler_live_attempts{cluster="healthy"}', values: 2x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="faulty"}', values: 1x60 }
      - { series: 'berth_scheduler_waiting_tasks{cluster="faulty"}', values: 5x60 }
      - { series: 'berth_scheduler_live_attempts{cluster="faulty"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthSchedulingStalled",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_failed_runs_total{cluster="healthy"}', values: 0+2x60 }
      - { series: 'berth_scheduler_finished_runs_total{cluster="healthy"}', values: 0+9x60 }
      - { series: 'berth_scheduler_failed_runs_total{cluster="faulty"}', values: 0+2x60 }
      - { series: 'berth_scheduler_finished_runs_total{cluster="faulty"}', values: 0+3x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthHighRunFailureRate",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_scheduler_failed_notifications{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="faulty"}', values: 1x60 }
      - { series: 'berth_scheduler_failed_notifications{cluster="faulty"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNotificationsFailing",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_scheduler_lost_nodes{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="faulty"}', values: 1x60 }
      - { series: 'berth_scheduler_lost_nodes{cluster="faulty"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNodeLost",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="healthy"}', values: 1x60 }
      - { series: 'berth_scheduler_unhealthy_nodes{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="faulty"}', values: 1x60 }
      - { series: 'berth_scheduler_unhealthy_nodes{cluster="faulty"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNodeUnhealthy",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_agent_over_quota_tenants{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_agent_over_quota_tenants{cluster="faulty"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthTenantOverDiskQuota",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_agent_stuck_directories{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_agent_orphan_attempts{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_agent_stuck_directories{cluster="faulty"}', values: 0+0x60 }
      - { series: 'berth_agent_orphan_attempts{cluster="faulty"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthCleanupStuck",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_logs_failing{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_logs_failing{cluster="faulty"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthLogsNotStored",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_logs_unindexed_bytes{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_logs_unindexed_bytes{cluster="faulty"}', values: 90000000x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthSearchIndexLag",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="healthy"}', values: 1+0x60 }
      - { series: 'berth_scheduler_waiting_tasks{cluster="healthy"}', values: 5+0x60 }
      - { series: 'berth_scheduler_live_attempts{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_scheduler_lost_nodes{cluster="healthy"}', values: 2+0x60 }
      - { series: 'berth_scheduler_schedulable_nodes{cluster="healthy"}', values: 1+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="faulty"}', values: 1+0x60 }
      - { series: 'berth_scheduler_waiting_tasks{cluster="faulty"}', values: 5+0x60 }
      - { series: 'berth_scheduler_live_attempts{cluster="faulty"}', values: 0+0x60 }
      - { series: 'berth_scheduler_lost_nodes{cluster="faulty"}', values: 2+0x60 }
      - { series: 'berth_scheduler_schedulable_nodes{cluster="faulty"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNoNodes",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_certificate_expiry_timestamp_seconds{cluster="healthy"}', values: 2592000+0x60 }
      - { series: 'berth_scheduler_node_certificate_expiry_timestamp_seconds{cluster="healthy"}', values: 0+0x60 }
      - { series: 'berth_scheduler_certificate_expiry_timestamp_seconds{cluster="faulty"}', values: 2592000+0x60 }
      - { series: 'berth_scheduler_node_certificate_expiry_timestamp_seconds{cluster="faulty"}', values: 1728000+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthCertificateExpiring",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'up{job="berth-agent",cluster="healthy"}', values: 1+0x60 }
      - { series: 'up{job="berth-agent",cluster="faulty"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthAgentDown",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_agent_disk_bytes{cluster="healthy"}', values: 100+0x60 }
      - { series: 'berth_agent_disk_free_bytes{cluster="healthy"}', values: 20+0x60 }
      - { series: 'berth_agent_disk_bytes{cluster="faulty"}', values: 100+0x60 }
      - { series: 'berth_agent_disk_free_bytes{cluster="faulty"}', values: 12+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNodeDiskLow",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="faulty"}', value: 1 }]
