apiVersion: berth/v1
kind: Job
name: values
inputs: "table://${vars.db}"
outputs: "table://report"
notify: [{ channel: ops, to: ["a@example.org", "${vars.deploy}"] }]
params:
  since: { default: "${previous.logical_date-1h:-2020-01-01T00:00:00Z}" }
tasks:
  - name: load
    api: viewer
    exec: { command: [load, "${params.since}", "${previous.tasks.load.outputs.k:-0}"] }
    outputs: "table://report"
  - name: each
    count: per_node
    if: vars.deploy != 'no'
    fake: {}
  - name: tell
    after: [load]
    notify: { channel: ops, to: "${vars.db}", subject: "${job.name}", text: "${tasks.load.outputs.k}" }
