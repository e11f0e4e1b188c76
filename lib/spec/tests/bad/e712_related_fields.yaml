apiVersion: berth/v1
kind: Job
name: related
tasks:
  - { name: ready, wait: "az://lake/in/_SUCCESS", stop_scope: main }
  - { name: load, exec: { command: [x] }, retry: { max_attempts: 2, backoff: { initial: 10m, max: 5m } } }
