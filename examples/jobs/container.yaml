# Run a container every night. To activate the schedule: berth job apply job.yaml
apiVersion: berth/v1
kind: Job
name: container
schedule: { cron: "0 2 * * *", timezone: UTC }
tasks:
  - name: report
    container:
      image: alpine:3
      command: [echo, "Hello from a container"]
    resources: { cpu: 500m, memory: 128Mi }
