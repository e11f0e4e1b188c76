apiVersion: berth/v1
kind: Job
name: orders
schedule: { overlap: skp }
tasks: [{ name: load, exec: { command: [x] } }]
