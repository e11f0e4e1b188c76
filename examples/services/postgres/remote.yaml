# An asynchronous, read-only copy of `db` at another site: a Patroni standby cluster. Only an operator can promote it.
apiVersion: berth/v1
kind: Service
name: db-remote
replicas: 1
constraints: zone == remote
exec: { command: [/opt/patroni/bin/patroni, patroni.yml] }
env:
  PATRONI_SUPERUSER_PASSWORD: "${secrets.db-password}"
  PATRONI_REPLICATION_PASSWORD: "${secrets.db-replication-password}"
  PATRONI_RESTAPI_PASSWORD: "${secrets.db-api-password}"
  PATRONICTL_CONFIG_FILE: patroni.yml
resources: { cpu: 1, memory: 1Gi }
volumes: ["db-remote-${instance.index}:/data"]
ports: { pg: 5432, api: 8008 }
leader: { lock: service/db-remote/leader }
health: { http: /readiness, port: api, start_timeout: 1h, replace_after: 30m }
stop_scope: main
stop_grace: 2m
files:
  patroni.yml: |
    scope: db-remote
    name: db-remote-${instance.index}
    consul: { url: "http://berth:8500" }
    restapi:
      listen: 0.0.0.0:8008
      connect_address: db-remote-${instance.index}:8008
      authentication: { username: patroni }
    watchdog: { mode: "off" }
    postgresql:
      listen: 0.0.0.0:5432
      connect_address: db-remote-${instance.index}:5432
      bin_dir: /usr/lib/postgresql/15/bin
      data_dir: /data/postgres
      authentication:
        superuser: { username: postgres }
        replication: { username: replicator }
      pg_hba: [host all all all scram-sha-256, host replication replicator all scram-sha-256]
      parameters: { unix_socket_directories: /tmp }
      basebackup: { checkpoint: fast }
    bootstrap:
      dcs:
        ttl: 20
        loop_wait: 2
        retry_timeout: 9
        standby_cluster: { host: db-leader, port: 5432 }
        postgresql: { use_pg_rewind: true }
