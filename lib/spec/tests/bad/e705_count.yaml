apiVersion: berth/v1
kind: Job
name: orders
tasks:
  - { name: load, count: 2000000, exec: { command: ["x"] } }
  - { name: none, count: 0, exec: { command: ["x"] } }
  - { name: less, count: -1, exec: { command: ["x"] } }
