apiVersion: berth/v1
kind: Service
name: ticker
replicas: 2
exec:
  command: [sh, "${spec.dir}/elect.sh", sh, -c, "while echo tick from $(hostname); do sleep 1; done"]
resources: { cpu: 100m, memory: 64Mi }
update: { min_healthy: 1s }
leader: { lock: leader }
