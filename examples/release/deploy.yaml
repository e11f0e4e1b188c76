# Deploys one version to one region. See release.yaml.
apiVersion: berth/v1
kind: Job
name: deploy
params:
  region: { type: text }
  version: { type: text }
tasks:
  - name: push
    semaphores: [registry]
    exec: { command: [sh, -c, 'echo "image=$BERTH_PARAM_REGION/app:$BERTH_PARAM_VERSION" > $BERTH_OUTPUT'] }
