apiVersion: berth/v1
kind: Job
name: orders
tasks:
  - name: split
    exec: { command: ["split", "${run.di}", "${tasks.merge.outputs.x}", "${tasks.split.outputs.y}"] }
  - name: count
    after: [split]
    for_each: "${tasks.split.outputs.parts[0]}"
    exec: { command: ["wc", "${tasks.splt.outputs.parts[index]}", "${tasks.split.output.parts}", "${HOME}", "${run.id"] }
    env:
      ALL: "${run.logical_date} ${window} ${task.idx}"
  - name: merge
    after: [count]
    count: "n ${tasks.split.outputs.parts}"
    exec: { command: ["cat", "${tasks.split.outputs.parts}"] }
  - name: apart
    exec:
      command:
        - echo
        - |
          two lines
          ${tasks.split.outputs.parts}
