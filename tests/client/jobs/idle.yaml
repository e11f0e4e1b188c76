apiVersion: berth/v1
kind: Job
name: idle
tasks:
  - name: sleep
    exec: { command: [sh, -c, "echo started sleeping; exec sleep 3600"] }
