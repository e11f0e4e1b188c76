apiVersion: berth/v1
kind: Job
nam: orders
tasks:
  - name: load
    exec: { command: ["x"] }
   after: [a]
