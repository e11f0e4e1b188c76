apiVersion: berth/v1
kind: Job
name: orders
schedule: { dst: vixi }
tasks: [{ name: load, exec: { command: [x] } }]
