apiVersion: berth/v1
kind: Job
name: orders
schedule:
  cron: */5 * * * *
tasks: [{ name: load, exec: { command: [x] } }]
