apiVersion: berth/v1
kind: Job
name: orders
schedule: { cron: "0 0 30 2 *" }
tasks: [{ name: load, exec: { command: [x] } }]
