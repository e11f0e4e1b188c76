apiVersion: berth/v1
kind: Job
name: daily
after: [other-team/load]
tasks:
  - name: load
    exec: { command: [load, "${previous.date}", "${var.bucket}"] }
  - name: tell
    notify: ops
