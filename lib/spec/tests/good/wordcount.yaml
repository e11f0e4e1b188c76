apiVersion: berth/v1
kind: Job
name: wordcount
tenant: acme
priority: 70
schedule: { every: 10m }
concurrency: unlimited
tasks:
  - name: merge
    after: [count]
    exec: { command: ["/bin/sh", "-c", "sort ${run.dir}/* > $${OUT}"] }
  - name: split
    exec: { command: ["./split.sh", "${run.dir}"] }
    resources: { cpu: 500m, memory: 256Mi, gpu: 0.5, "tape-drive": 2 }
    env: { MODE: fast, LEVEL: 3, DEBUG: no, RATIO: 1.50 }
  - name: count
    after: [split]
    for_each: "${tasks.split.outputs.parts}"
    container: { image: "counter:3", command: ["count", "${tasks.split.outputs.parts[index]}"] }
    resources: { cpu: "1", memory: 512Mi, memory_max: 1Gi }
    retry: { max_attempts: 3, backoff: { initial: 10s, factor: 1.5, max: 5m } }
    timeout: 30m
    stop_grace: 5s
    on_disconnect: { stop_after: 30s }
  - name: pretend
    count: 8
    fake: { runs_for: 1s, fail_first: 1, exit_code: 3, output: "a=b\n" }
