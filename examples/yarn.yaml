# Runs an application on Hadoop YARN: `berth job run yarn.yaml --wait`. The command starts its application master.
# The application is submitted only once, and the task succeeds only if its final status is SUCCEEDED.
apiVersion: berth/v1
kind: Job
name: yarn
tasks:
  - name: orders
    remote:
      kind: yarn
      url: http://resourcemanager:8088?user.name=etl
      body: |
        {
          "queue": "default",
          "am-container-spec": { "commands": { "command": "/opt/orders/bin/master ${run.date}" } },
          "resource": { "memory": 1024, "vCores": 1 },
          "max-app-attempts": 1
        }
