# A MariaDB primary at `maria:3306`. Berth restarts it on its node, but never fails over to the replica.
apiVersion: berth/v1
kind: Service
name: maria
replicas: 1
constraints: zone == a
exec: { command: [bash, "${spec.dir}/start.sh"] }
env:
  SERVER_ID: 1
  APP_PASSWORD: "${secrets.maria-password}"
  REPLICATION_PASSWORD: "${secrets.maria-replication-password}"
  MYSQL_UNIX_PORT: /tmp/mariadb.sock
resources: { cpu: 1, memory: 1Gi }
volumes: ["maria:/data"]
ports: { mysql: 3306 }
health: { command: [bash, "${spec.dir}/check.sh"], timeout: 10s, start_timeout: 1h, replace_after: 30m }
stop_grace: 2m
