apiVersion: berth/v1
kind: Job
name: sums
params:
  limit: { type: integer, default: 1000000 }
timeout: 30m
defaults:
  env:
    SPARK_HOME: /opt/spark
    JAVA_HOME: /opt/java-17
    # Small heaps and a fast start.
    SPARK_DAEMON_MEMORY: 128m
    JAVA_TOOL_OPTIONS: -XX:TieredStopAtLevel=1 -XX:+UseSerialGC

services:
  - name: master
    exec:
      command: [/opt/spark/bin/spark-class, org.apache.spark.deploy.master.Master, --host, master-0]
    ports: { rpc: 7077, ui: 8080 }
    health: { http: /json/, port: ui, timeout: 10s }
    resources: { cpu: 250m, memory: 512Mi }

  - name: worker
    after: [master]
    count: 2
    distinct: node
    exec:
      command: [/opt/spark/bin/spark-class, org.apache.spark.deploy.worker.Worker,
                --cores, "1", --memory, 512m, --work-dir, /tmp/work, "spark://master-0:7077"]
    ports: { ui: 8081 }
    resources: { cpu: "1", memory: 1536Mi }

tasks:
  - name: driver
    after: [master, worker]
    exec:
      command: [/opt/spark/bin/spark-submit, --master, "spark://master-0:7077",
                --driver-memory, 512m, --executor-memory, 512m, --total-executor-cores, "2",
                "${spec.dir}/sums.py", "${params.limit}"]
    resources: { cpu: 500m, memory: 1Gi }
