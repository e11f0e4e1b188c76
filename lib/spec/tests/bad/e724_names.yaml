apiVersion: berth/v1
kind: Job
name: orders
tasks:
  - name: extract
    exec: { command: ["x"] }
  - name: load
    after: [extrct, extract, extract, zebra]
    exec: { command: ["x"] }
  - name: extract
    exec: { command: ["y"] }
