apiVersion: berth/v1
kind: Job
name: orders
tasks:
  - { name: a, exec: { command: ["x"] }, resources: { memory: 1Gi, memory_max: 512Mi } }
