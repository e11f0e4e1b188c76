apiVersion: berth/v1
kind: Job
name: "My Job!"
tenant: -x
priority: 101
tasks:
  - name: load
    exec: { command: ["x"] }
    retry: { max_attempts: 0, backoff: { initial: 10m, factor: 0.5, max: 5 minutes } }
    timeout: 0s
    stop_grace: 1.5h
    on_disconnect: { stop_after: 30 }
    env: { 1A: x, BERTH_TASK_INDEX: "3" }
  - name: more
    fake: { exit_code: 256, runs_for: -1s }
    retry: { max_attempts: 2, backoff: { initial: 10m, max: 5m } }
    on_disconnect: { stop_after: 4s }
