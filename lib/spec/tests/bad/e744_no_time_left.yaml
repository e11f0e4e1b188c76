apiVersion: berth/v1
kind: Job
name: orders
schedule: { cron: "0 2 * * *", not_before: "2026-12-01T00:00:00Z", not_after: "2026-11-01T00:00:00Z" }
tasks: [{ name: load, exec: { command: [x] } }]
