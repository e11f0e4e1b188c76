apiVersion: berth/v1
kind: Job
name: countries
tasks:
  - name: load
    exec: { command: ["sh", "load.sh", "${task.value}"] }
  - name: report
    count: [de, "${tenant}"]
    exec: { command: ["sh", "report.sh", "${task.value}"] }
