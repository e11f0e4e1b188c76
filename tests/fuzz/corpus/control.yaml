apiVersion: berth/v1
kind: Job
name: control
semaphores: deploy
tasks:
  - name: build
    semaphores: { db: 2 }
    fake: { output: "k=1" }
  - name: sign-off
    after: [build]
    approval: { message: "Deploy to ${tasks.build.outputs.k}?", role: admin, on_timeout: skip }
    timeout: 4h
  - name: deploy
    after: [build]
    for_each: "${tasks.build.outputs.k}"
    job: { name: graph, params: { size: "${task.value}" }, outputs_from: split }
    retry: { max_attempts: 2, on: [failed] }
  - name: confirm
    approval: {}
  - name: pause
    delay: 20s
  - name: trigger
    job: { name: graph, wait: false }
  - name: upstream
    wait_for_run: { job: graph, date: "${run.date-1d}" }
    timeout: 1h
