apiVersion: berth/v1
kind: Job
name: programs
after: { jobs: [graph], join: latest }
tasks:
  - name: process
    exec: { command: [sh, -c, "echo ${task.index}"] }
    constraints: ["rack != c"]
    count: 2
    distinct: node
    stop_signal: SIGINT
    network: none
    files:
      conf/app.ini: "run=${run.id}"
      tool: { url: "https://example.com/tool", checksum: "sha256:0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a" }
  - name: container
    container: { image: "nginx:1", entrypoint: nginx, work_dir: /srv, tmpfs: /run, shared_memory: 64Mi, ports: { http: 80 } }
  - name: copy
    transfer: { from: /in/, to: /out/, include: "*.csv", max_rate: 10Mi, files: { min_size: 1Ki, newer_than: 1d, mirror: 10 } }
  - name: sensor
    wait:
      for: [{ exists: /in/, min_count: 2, stable_for: 10s }, { http: "https://example.com/", status: 204 }]
      every: 5s
      timeout: 1h
      on_timeout: skip
  - name: spark
    after: [sensor, copy]
    trigger_rule: one_success
    remote: { kind: livy, url: "https://livy:8998", body: '{"file": "${job.name}"}', every: 20s }
  - name: prune
    sql: { connection: crm, run: ["DELETE FROM orders WHERE day < ${run.date}", "SELECT 1 AS one"] }
