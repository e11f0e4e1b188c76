# Spark in local mode. Build the image first: examples/images/build.sh
apiVersion: berth/v1
kind: Job
name: words
tasks:
  - name: count
    files:
      text.txt: |
        a rose is a rose is a rose
        and a berth is a place to moor
    container: { image: "berth-example-spark", command: [python3, count.py] }
    resources: { cpu: "1", memory: 1Gi }
    timeout: 10m
