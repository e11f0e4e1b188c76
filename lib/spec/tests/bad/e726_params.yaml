apiVersion: berth/v1
kind: Job
name: load
schedule: { every: 1h }
params:
  day: { type: date, default: "yesterday" }
  table: { type: text }
  copy: { default: "${params.table}" }
tasks:
  - name: load
    exec: { command: ["./load.sh", "${params.dya}"] }
