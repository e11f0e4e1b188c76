apiVersion: berth/v1
kind: Service
name: web
replicas: 3
exec: { command: [python3, "${spec.dir}/app.py"] }
env: { INSTANCE: "web-${instance.index}" }
resources: { cpu: 100m, memory: 128Mi }
ports:
  http: { port: 8080, protocol: http, publish: 8000 }
health: { http: /healthz }
metrics: { port: http, path: /metrics }
update: { min_healthy: 2s }
recycle: { age: 24h, memory: 100Mi }
