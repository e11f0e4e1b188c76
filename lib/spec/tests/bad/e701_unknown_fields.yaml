apiVersion: berth/v1
kind: Job
name: orders
prioriy: 3
tasks:
  - name: load
    depends_on: []
    exec: { cmd: ["./load.sh"] }
    resources:
      cpus: 2
      mem: 1Gi
      gpu: 1
    retry: { max_attempts: 3, factor: 2 }
    environment: { A: b }
    <<: { timeout: 3s }
