apiVersion: berth/v1
kind: Service
name: blog
exec: { command: [python3, "${spec.dir}/app.py", blog] }
resources: { cpu: 100m, memory: 128Mi }
ports:
  http: { port: 8000, protocol: http }
health: { http: / }
update: { min_healthy: 2s }
