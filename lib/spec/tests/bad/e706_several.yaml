apiVersion: berth/v1
kind: Job
name: Orders
priority: 200
tasks:
  - name: load
    after: [extrct]
    exec: { command: "./load.sh --all" }
    resources: { cpu: -1, memory: 512 }
    timeout: 30
  - name: extract
    contianer: { image: "x" }
    env: { DB_PASSWORD: "hunter2hunter2" }
