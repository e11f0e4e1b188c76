# Each alert sees two clusters for an hour, a sample a minute, and must fire for the ill one only: `cargo xtask test alerts`.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="berth-server",cluster="well"}', values: 1x60 }
      - { series: 'up{job="berth-server",cluster="ill"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthServerDown",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'up{job="berth-server",cluster="well"}', values: 1x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="well"}', values: 1x60 }
      - { series: 'up{job="berth-server",cluster="ill"}', values: 0+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="ill"}', values: 1 stale }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNoLeader",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_raft_leader_changes_total{cluster="well"}', values: 1x50 4x9 }
      - { series: 'berth_raft_leader_changes_total{cluster="ill"}', values: 0+1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthLeaderChangesOften",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="well"}', values: 1x60 }
      - { series: 'berth_scheduler_awaited_resumes{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="ill"}', values: 1x60 }
      - { series: 'berth_scheduler_awaited_resumes{cluster="ill"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthWaitsForResume",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_disk_shortage_level{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_scheduler_disk_shortage_level{cluster="ill"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthServerDiskLow",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_disk_shortage_level{cluster="well"}', values: 1x60 }
      - { series: 'berth_scheduler_disk_shortage_level{cluster="ill"}', values: 2x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthServerDiskFull",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_raft_fsync_seconds_bucket{le="0.1",cluster="well"}', values: 0+9x60 }
      - { series: 'berth_raft_fsync_seconds_bucket{le="1.0",cluster="well"}', values: 0+9x60 }
      - { series: 'berth_raft_fsync_seconds_bucket{le="+Inf",cluster="well"}', values: 0+9x60 }
      - { series: 'berth_raft_fsync_seconds_bucket{le="0.1",cluster="ill"}', values: 0+0x60 }
      - { series: 'berth_raft_fsync_seconds_bucket{le="1.0",cluster="ill"}', values: 0+9x60 }
      - { series: 'berth_raft_fsync_seconds_bucket{le="+Inf",cluster="ill"}', values: 0+9x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthServerDiskSlow",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_raft_refused_proposals_total{cluster="well"}', values: 0+0x55 9x4 }
      - { series: 'berth_raft_refused_proposals_total{cluster="ill"}', values: 0+9x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthOverloaded",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_doubted_clocks{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_scheduler_doubted_clocks{cluster="ill"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthClockDoubted",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_raft_unreadable_snapshots_total{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_raft_unreadable_snapshots_total{cluster="ill"}', values: 0+0x9 1x50 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthSnapshotUnreadable",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="well"}', values: 1x60 }
      - { series: 'berth_scheduler_timer_lag_seconds{cluster="well"}', values: 90x60 }
      - { series: 'berth_scheduler_awaited_resumes{cluster="well"}', values: 1x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="ill"}', values: 1x60 }
      - { series: 'berth_scheduler_timer_lag_seconds{cluster="ill"}', values: 90x60 }
      - { series: 'berth_scheduler_awaited_resumes{cluster="ill"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthSchedulesLate",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="well"}', values: 1x60 }
      - { series: 'berth_scheduler_waiting_tasks{cluster="well"}', values: 5x60 }
      - { series: 'berth_scheduler_live_attempts{cluster="well"}', values: 2x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="ill"}', values: 1x60 }
      - { series: 'berth_scheduler_waiting_tasks{cluster="ill"}', values: 5x60 }
      - { series: 'berth_scheduler_live_attempts{cluster="ill"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNothingRuns",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_failed_runs_total{cluster="well"}', values: 0+2x60 }
      - { series: 'berth_scheduler_ended_runs_total{cluster="well"}', values: 0+9x60 }
      - { series: 'berth_scheduler_failed_runs_total{cluster="ill"}', values: 0+2x60 }
      - { series: 'berth_scheduler_ended_runs_total{cluster="ill"}', values: 0+3x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthManyRunsFail",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="well"}', values: 1x60 }
      - { series: 'berth_scheduler_failed_notices{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="ill"}', values: 1x60 }
      - { series: 'berth_scheduler_failed_notices{cluster="ill"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNoticesFail",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="well"}', values: 1x60 }
      - { series: 'berth_scheduler_lost_nodes{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="ill"}', values: 1x60 }
      - { series: 'berth_scheduler_lost_nodes{cluster="ill"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNodeLost",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="well"}', values: 1x60 }
      - { series: 'berth_scheduler_troubled_nodes{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="ill"}', values: 1x60 }
      - { series: 'berth_scheduler_troubled_nodes{cluster="ill"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNodeTroubled",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_agent_barred_tenants{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_agent_barred_tenants{cluster="ill"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthTenantBarred",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_agent_stuck_directories{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_agent_rogue_attempts{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_agent_stuck_directories{cluster="ill"}', values: 0+0x60 }
      - { series: 'berth_agent_rogue_attempts{cluster="ill"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthLeftoversStuck",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_logs_failing{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_logs_failing{cluster="ill"}', values: 1x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthLogsNotStored",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_logs_unindexed_bytes{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_logs_unindexed_bytes{cluster="ill"}', values: 90000000x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthSearchBehind",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_scheduler_leading_servers{cluster="well"}', values: 1+0x60 }
      - { series: 'berth_scheduler_waiting_tasks{cluster="well"}', values: 5+0x60 }
      - { series: 'berth_scheduler_live_attempts{cluster="well"}', values: 0+0x60 }
      - { series: 'berth_scheduler_lost_nodes{cluster="well"}', values: 2+0x60 }
      - { series: 'berth_scheduler_usable_nodes{cluster="well"}', values: 1+0x60 }
      - { series: 'berth_scheduler_leading_servers{cluster="ill"}', values: 1+0x60 }
      - { series: 'berth_scheduler_waiting_tasks{cluster="ill"}', values: 5+0x60 }
      - { series: 'berth_scheduler_live_attempts{cluster="ill"}', values: 0+0x60 }
      - { series: 'berth_scheduler_lost_nodes{cluster="ill"}', values: 2+0x60 }
      - { series: 'berth_scheduler_usable_nodes{cluster="ill"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNoNodes",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'up{job="berth-agent",cluster="well"}', values: 1+0x60 }
      - { series: 'up{job="berth-agent",cluster="ill"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthAgentDown",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]

  - interval: 1m
    input_series:
      - { series: 'berth_agent_disk_bytes{cluster="well"}', values: 100+0x60 }
      - { series: 'berth_agent_disk_free_bytes{cluster="well"}', values: 20+0x60 }
      - { series: 'berth_agent_disk_bytes{cluster="ill"}', values: 100+0x60 }
      - { series: 'berth_agent_disk_free_bytes{cluster="ill"}', values: 12+0x60 }
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="BerthNodeDiskLow",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{cluster="ill"}', value: 1 }]
