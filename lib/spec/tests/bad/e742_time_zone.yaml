apiVersion: berth/v1
kind: Job
name: orders
schedule: { cron: "0 2 * * *", timezone: CST }
tasks: [{ name: load, exec: { command: [x] } }]
