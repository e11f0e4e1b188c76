apiVersion: berth/v1
kind: Job
name: orders
schedule: { every: 0s }
tasks: [{ name: load, exec: { command: [x] } }]
