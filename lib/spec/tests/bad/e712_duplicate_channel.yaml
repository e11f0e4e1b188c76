apiVersion: berth/v1
kind: Job
name: orders
notify: [ops, { channel: ops, on: [failed] }]
tasks:
  - name: load
    exec: { command: ["x"] }
