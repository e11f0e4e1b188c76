apiVersion: berth/v1
kind: Job
name: daily
outputs: /sums/all.csv
events: { files: in.csv }
tasks:
  - name: sum
    exec: { command: [sum] }
