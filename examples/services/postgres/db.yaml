# PostgreSQL with automatic failover. Clients connect to `db-leader:5432`, and can read from `db-replicas:5432`.
apiVersion: berth/v1
kind: Service
name: db
replicas: 3
distinct: node
spread: { over: zone }
constraints: zone != remote
exec: { command: [/opt/patroni/bin/patroni, patroni.yml] }
env:
  PATRONI_SUPERUSER_PASSWORD: "${secrets.db-password}"
  PATRONI_REPLICATION_PASSWORD: "${secrets.db-replication-password}"
  PATRONI_RESTAPI_PASSWORD: "${secrets.db-api-password}"
  PATRONICTL_CONFIG_FILE: patroni.yml
resources: { cpu: 1, memory: 1Gi }
volumes: ["db-${instance.index}:/data"]
ports: { pg: 5432, api: 8008 }
leader: { lock: service/db/leader }
# The primary is ready while it can commit, and a replica while it streams and is at most 1 MiB behind.
# Cloning and catching up can take long.
health: { command: [/usr/bin/python3, check.py], timeout: 10s, start_timeout: 1h, replace_after: 30m }
# Only Patroni gets the stop signal. It shuts PostgreSQL down, and then releases the lock.
stop_scope: main
stop_grace: 2m
files:
  check.py: |
    import json, sys
    from http.client import HTTPConnection

    def get(path):
        api = HTTPConnection("127.0.0.1", 8008)
        api.request("GET", path)
        return api.getresponse()

    sys.tracebacklimit = 0
    if get("/readiness").status != 200:
        sys.exit("PostgreSQL is not running, or is a replica that lags or does not stream")
    status = json.load(get("/patroni"))
    # A replica that still clones or catches up is unready itself, and a restart of the primary would interrupt it.
    has_replica = any(
        replica.get("sync_state") in ("sync", "quorum") or replica.get("state") in ("backup", "catchup")
        for replica in status.get("replication", [])
    )
    if status["role"] == "primary" and not has_replica and json.load(get("/config")).get("synchronous_mode_strict"):
        sys.exit("commits block, because the primary has no synchronous replica")
  patroni.yml: |
    scope: db
    name: db-${instance.index}
    consul: { url: "http://berth:8500" }
    restapi:
      listen: 0.0.0.0:8008
      connect_address: db-${instance.index}:8008
      authentication: { username: patroni }
    # Berth's fencing takes the place of a watchdog device.
    watchdog: { mode: "off" }
    postgresql:
      listen: 0.0.0.0:5432
      connect_address: db-${instance.index}:5432
      bin_dir: /usr/lib/postgresql/15/bin
      data_dir: /data/postgres
      authentication:
        superuser: { username: postgres }
        replication: { username: replicator }
      pg_hba: [host all all all scram-sha-256, host replication replicator all scram-sha-256]
      parameters: { unix_socket_directories: /tmp }
      basebackup: { checkpoint: fast }
    # Patroni reads this section only when it creates the database. Later, use `patronictl edit-config`.
    bootstrap:
      initdb: [data-checksums, { encoding: UTF8 }]
      dcs:
        ttl: 20
        loop_wait: 2
        retry_timeout: 9
        # A commit waits for either replica, and blocks if there is none.
        synchronous_mode: quorum
        synchronous_mode_strict: true
        postgresql:
          use_pg_rewind: true
          parameters: { wal_keep_size: 1GB }
