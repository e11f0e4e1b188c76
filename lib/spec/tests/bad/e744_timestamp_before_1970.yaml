apiVersion: berth/v1
kind: Job
name: orders
schedule: { at: "1969-12-01T02:00:00Z" }
tasks: [{ name: load, exec: { command: [x] } }]
