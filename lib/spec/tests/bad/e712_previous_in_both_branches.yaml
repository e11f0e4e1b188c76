apiVersion: berth/v1
kind: Job
name: load
tasks:
  - name: bulk
    if: run.weekday == 1
    exec: { command: [bulk, "${previous.date:-2020-01-01}"] }
  - name: small
    if: "!(run.weekday == 1)"
    exec: { command: [small, "${previous.date:-2020-01-01}"] }
