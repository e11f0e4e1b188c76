apiVersion: berth/v1
kind: Job
name: graph
priority: 60
concurrency: 3
timeout: 2h
queue_timeout: 1h
cleanup_timeout: 10m
deadline: { after: 1h, cancel: true }
notify: [{ channel: ops, on: [failed, late] }]
schedule:
  every: 6h
  at: "2030-01-01T00:00:00Z"
  cron: "0 2 * * *"
  iso: R/2026-01-31T02:00:00/P1M
  except: { cron: "* * 24 12 *" }
  timezone: Europe/Berlin
  not_after: "2100-01-01T00:00:00Z"
  count: 50
  jitter: 5m
  catch_up: { policy: all, window: 7d, max: 3 }
params:
  day: { type: date, default: "${run.date}" }
  size: { type: integer, default: 3 }
tasks:
  - name: split
    fake: { runs_for: 1s, fail_first: 1, output: "k=1" }
    retry: { max_attempts: 3, backoff: { initial: 1s, factor: 2, max: 1m, jitter: 1s }, on: [1, timed_out] }
    timeout: 1m
    stop_grace: 5s
    on_disconnect: { stop_after: 1m }
  - name: each
    after: [split]
    for_each: "${tasks.split.outputs.k}"
    max_parallel: 2
    env: { VALUE: "${task.value} ${tasks.split.outputs.k[0]} ${params.size} ${run.dir}" }
    spread: { over: rack, shares: { a: 1, b: 2 } }
    resources: { cpu: 500m, memory: 64Mi, memory_max: 128Mi, cpu_max: 1, disk_max: 1Gi }
    fake: {}
  - name: together
    count: 2
    gang: true
    gang_timeout: 5m
    resources: { cpu: 1 }
    volumes: ["data:/data"]
    fake: {}
on_failure:
  - { name: alert, fake: {} }
finally:
  - { name: clean, for_each: [a, b], fake: {} }
