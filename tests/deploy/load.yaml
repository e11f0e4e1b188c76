# A run that fails if a fault costs it an attempt.
apiVersion: berth/v1
kind: Job
name: load
concurrency: unlimited
tasks:
  - name: work
    retry: { max_attempts: 1 }
    resources: { cpu: 100m, memory: 16Mi }
    exec: { command: [sleep, "5"] }
