apiVersion: berth/v1
kind: Service
name: web
replicas:
  min: 1
  max: 3
  target: { metric: queue, value: 2.5 }
  schedule: [{ cron: "0 8 * * *", for: 10h, min: 2 }]
fake: { runs_for: 1h }
ports: { http: { port: 8080, protocol: http, publish: 8443 }, admin: { port: 9090, proxy_protocol: true } }
health: { http: /healthz, port: admin, host: example.com, status: 204 }
drain_timeout: 1m
update: { canary: 1 }
recycle: { age: 24h, memory: 200Mi, cron: "0 3 * * *", timezone: Europe/Berlin }
metrics: { port: admin }
volumes: ["web-${instance.index}:/data"]
leader: { lock: web/leader, publish: { http: 8444 }, publish_replicas: { http: 8445 } }
