# Runs a Spark job through Apache Livy: `berth secret set livy`, then `berth job run livy.yaml --wait`.
# The job is submitted only once, even if nodes fail or responses are lost. `berth run cancel livy` also cancels it in Livy.
apiVersion: berth/v1
kind: Job
name: livy
tasks:
  - name: orders
    remote:
      kind: livy
      url: https://livy:8998
      body: '{ "file": "s3a://jobs/orders.py", "args": ["${run.date}"] }'
      headers: "X-Password: ${secrets.livy}"
