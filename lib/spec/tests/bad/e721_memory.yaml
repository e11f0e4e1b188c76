apiVersion: berth/v1
kind: Job
name: orders
tasks:
  - { name: a, exec: { command: ["x"] }, resources: { memory: 512 } }
  - { name: b, exec: { command: ["x"] }, resources: { memory: 512MB } }
  - { name: c, exec: { command: ["x"] }, resources: { memory: 512m } }
  - { name: d, exec: { command: ["x"] }, resources: { memory: 2 GiB } }
  - { name: e, exec: { command: ["x"] }, resources: { memory: lots } }
  - { name: f, exec: { command: ["x"] }, resources: { memory: 0.3B } }
  - { name: g, exec: { command: ["x"] }, resources: { memory: 0Mi } }
  - { name: h, exec: { command: ["x"] }, resources: { memory: 9999999Pi } }
