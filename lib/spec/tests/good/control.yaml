apiVersion: berth/v1
kind: Job
name: release
semaphores: deploy
tasks:
  - name: build
    semaphores: { db: 2, api: 1 }
    fake: { output: "region=eu" }
  - name: sign-off
    after: [build]
    approval: { message: "Deploy to ${tasks.build.outputs.region}?", role: admin, on_timeout: skip }
    timeout: 4h
  - name: deploy
    after: [sign-off]
    for_each: "${tasks.build.outputs.region}"
    job: { name: deploy, params: { region: "${task.value}", replicas: 3 }, outputs_from: push }
    retry: { max_attempts: 2, on: [failed] }
  - name: confirm
    approval: {}
