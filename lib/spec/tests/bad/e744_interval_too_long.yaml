apiVersion: berth/v1
kind: Job
name: orders
schedule: { every: 400d }
tasks: [{ name: load, exec: { command: [x] } }]
