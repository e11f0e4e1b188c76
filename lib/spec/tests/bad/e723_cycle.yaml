apiVersion: berth/v1
kind: Job
name: orders
tasks:
  - name: extract
    after: [load]
    exec: { command: ["x"] }
  - name: clean
    after: [extract]
    exec: { command: ["x"] }
  - name: load
    after: [clean]
    exec: { command: ["x"] }
  - name: lonely
    after: [lonely]
    exec: { command: ["x"] }
  - name: behind
    after: [load]
    exec: { command: ["x"] }
