# An asynchronous, read-only replica at `maria-copy:3306`. It starts from a dump of the primary.
apiVersion: berth/v1
kind: Service
name: maria-copy
replicas: 1
constraints: zone == b
exec: { command: [bash, "${spec.dir}/start.sh"] }
env:
  SERVER_ID: 2
  PRIMARY: maria
  APP_PASSWORD: "${secrets.maria-password}"
  REPLICATION_PASSWORD: "${secrets.maria-replication-password}"
  MYSQL_UNIX_PORT: /tmp/mariadb.sock
resources: { cpu: 1, memory: 1Gi }
volumes: ["maria-copy:/data"]
ports: { mysql: 3306 }
health: { command: [bash, "${spec.dir}/check.sh"], timeout: 10s, start_timeout: 1h, replace_after: 30m }
stop_grace: 2m
