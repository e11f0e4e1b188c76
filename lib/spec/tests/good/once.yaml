%YAML 1.2
---
# aliases repeat whole values
apiVersion: berth/v1
kind: Job
name: once
schedule: { at: "2026-12-01T02:00:00+01:00" }
tasks:
  - name: a
    exec: &program { command: ["x", ""] }
    resources: &small { cpu: 100m }
  - name: b
    exec: *program
    resources: *small
...
