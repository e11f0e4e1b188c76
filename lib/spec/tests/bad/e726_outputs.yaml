apiVersion: berth/v1
kind: Job
name: words
tasks:
  - { name: split, exec: { command: [split, "${tasks.merge.outputs.x}"] } }
  - { name: own, exec: { command: [wc, "${tasks.own.outputs.y}"] } }
  - { name: typo, after: [split], exec: { command: [wc, "${tasks.splt.outputs.parts[0]}"] } }
  - { name: merge, after: [split], exec: { command: [cat] } }
  - { name: apart, exec: { command: [cat, "${tasks.split.outputs.parts}"] } }
