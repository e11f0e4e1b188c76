apiVersion: berth/v1
kind: Job
name: orders
schedule: { every: 10 }
tasks: [{ name: load, exec: { command: [x] } }]
