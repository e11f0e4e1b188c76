apiVersion: berth/v1
kind: Job
name: limits
tasks:
  - { name: single, max_parallel: 2, exec: { command: [x] } }
  - { name: gang, count: 4, gang: true, max_parallel: 2, exec: { command: [x] } }
