apiVersion: berth/v1
kind: Job
name: orders
schedule: { at: "2026-12-01T02:00:00.1234567Z" }
tasks: [{ name: load, exec: { command: [x] } }]
