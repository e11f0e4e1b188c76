apiVersion: berth/v1
kind: Job
name: orders
schedule: { dst: vixie }
tasks: [{ name: load, exec: { command: [x] } }]
