# Builds a release, waits for approval, and then runs the job `deploy` for each region.
#
#   berth semaphore set registry 2
#   berth job apply examples/release/deploy.yaml
#   berth job run examples/release/release.yaml
#   berth run show release      # repeat until sign-off is waiting for approval
#   berth run approve release --comment "staging looks good"
apiVersion: berth/v1
kind: Job
name: release
tasks:
  - name: build
    exec: { command: [sh, -c, 'echo version=1.4.2 > $BERTH_OUTPUT'] }
  - name: sign-off
    after: [build]
    approval: { message: "Deploy version ${tasks.build.outputs.version}?", role: admin }
    timeout: 4h
  - name: deploy
    after: [sign-off]
    for_each: [eu, us, asia]
    job:
      name: deploy
      params: { region: "${task.value}", version: "${tasks.build.outputs.version}" }
      outputs_from: push
  - name: announce
    after: [deploy]
    exec: { command: [echo, "deployed ${tasks.deploy.outputs.image}: ${tasks.sign-off.outputs.comment}"] }
