name: orders
name: invoices
apiVersion: berth/v1
kind: Job
tasks:
  - name: load
    exec: { command: ["x"], command: ["y"] }
    env:
      A: "1"
      B: "2"
      A: "3"
