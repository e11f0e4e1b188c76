apiVersion: berth/v1
kind: Job
name: countries
tasks:
  - name: report
    for_each: [de, "${tenant}"]
    exec: { command: ["sh", "report.sh", "${task.value}"] }
