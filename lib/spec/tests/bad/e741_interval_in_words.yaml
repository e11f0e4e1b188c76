apiVersion: berth/v1
kind: Job
name: orders
schedule: { every: daily }
tasks: [{ name: load, exec: { command: [x] } }]
