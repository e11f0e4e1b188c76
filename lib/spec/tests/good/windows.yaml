apiVersion: berth/v1
kind: Job
name: windows
tasks:
  - name: a
    exec:
      command: [x]
