apiVersion: berth/v1
kind: Job
name: daily
window: day
outputs: "table://courses"
tasks:
  - name: sum
    exec: { command: [sum] }
