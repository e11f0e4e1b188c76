apiVersion: berth/v1
kind: Job
name: "\x1b[31m"
col‮or: 1
tasks: [{ name: 日本, exec: { command: [x] } }]
