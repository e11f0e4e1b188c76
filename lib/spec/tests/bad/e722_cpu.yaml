apiVersion: berth/v1
kind: Job
name: orders
tasks:
  - { name: a, exec: { command: ["x"] }, resources: { cpu: -1 } }
  - { name: b, exec: { command: ["x"] }, resources: { cpu: .nan } }
  - { name: c, exec: { command: ["x"] }, resources: { cpu: 99999999999 } }
  - { name: d, exec: { command: ["x"] }, resources: { cpu: 0.0001 } }
  - { name: e, exec: { command: ["x"] }, resources: { cpu: "1,5" } }
  - { name: f, exec: { command: ["x"] }, resources: { cpu: 0, disk: 10Gi, Tape: 1 } }
