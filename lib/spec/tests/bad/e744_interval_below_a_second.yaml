apiVersion: berth/v1
kind: Job
name: orders
schedule: { every: 500ms }
tasks: [{ name: load, exec: { command: [x] } }]
