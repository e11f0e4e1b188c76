# Counts words with a dynamic fan-out, and checks the result against `sort | uniq -c`.
#
#   split --> count[0], count[1], ... --> merge --> check
#
# `split` determines the number of `count` tasks: each value of its output `parts` names one text file.
# ${spec.dir} is the directory of this file. `berth dev` mounts it for the tasks; on a cluster, use `berth job run --upload`.
# ${run.dir} is the run directory, which all tasks of the run share.
apiVersion: berth/v1
kind: Job
name: wordcount
tasks:
  - name: split
    exec: { command: ["sh", "${spec.dir}/wordcount/split.sh", "${run.dir}"] }
    env:
      TEXTS: ${spec.dir}/wordcount/texts
      LINES_PER_PART: "20"
    resources: { cpu: 100m, memory: 64Mi }
    timeout: 5m

  - name: count
    after: [split]
    for_each: "${tasks.split.outputs.parts}"
    exec: { command: ["sh", "${spec.dir}/wordcount/count.sh", "${run.dir}", "${task.value}"] }
    resources: { cpu: 100m, memory: 64Mi }
    retry: { max_attempts: 3, backoff: { initial: 1s, factor: 2, max: 10s } }
    timeout: 5m

  - name: merge
    after: [count]
    exec: { command: ["sh", "${spec.dir}/wordcount/merge.sh", "${run.dir}"] }
    resources: { cpu: 100m, memory: 64Mi }
    timeout: 5m

  - name: check
    after: [merge]
    exec: { command: ["sh", "${spec.dir}/wordcount/check.sh", "${run.dir}"] }
    env:
      TEXTS: ${spec.dir}/wordcount/texts
    resources: { cpu: 100m, memory: 64Mi }
    timeout: 5m
