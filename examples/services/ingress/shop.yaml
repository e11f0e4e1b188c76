apiVersion: berth/v1
kind: Service
name: shop
exec: { command: [python3, "${spec.dir}/app.py", shop] }
resources: { cpu: 100m, memory: 128Mi }
ports:
  http: { port: 8000, protocol: http }
health: { http: / }
update: { min_healthy: 2s }
