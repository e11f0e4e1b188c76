apiVersion: berth/v1
kind: Job
name: orders
tasks:
  - name: load
    exec: { command: ["x" }
