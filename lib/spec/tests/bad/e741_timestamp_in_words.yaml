apiVersion: berth/v1
kind: Job
name: orders
schedule: { at: tomorrow }
tasks: [{ name: load, exec: { command: [x] } }]
