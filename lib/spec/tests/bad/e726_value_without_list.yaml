apiVersion: berth/v1
kind: Job
name: countries
tasks:
  - name: load
    exec: { command: ["sh", "load.sh", "${task.value}"] }
