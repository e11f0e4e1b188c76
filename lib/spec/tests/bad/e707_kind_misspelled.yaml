apiVersion: berth/v1
kind: job
name: orders
tasks:
  - name: load
    exec: { command: ["x"] }
