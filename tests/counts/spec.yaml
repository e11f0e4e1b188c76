# The input of the `parse` workload. Changing it changes the counts.
apiVersion: berth/v1
kind: Job
name: orders
schedule: { cron: "0 2 * * *", timezone: UTC }
tasks:
  - name: list
    exec: { command: [sh, -c, 'printf "region=%s\n" eu us asia >> $BERTH_OUTPUT'] }
  - name: load
    after: [list]
    for_each: "${tasks.list.outputs.region}"
    exec: { command: [echo, loading, "${task.value}"] }
    resources: { cpu: 500m, memory: 256Mi }
    retry: { max_attempts: 3, backoff: { initial: 10s, factor: 2, max: 5m } }
    timeout: 30m
