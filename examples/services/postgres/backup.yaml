# Dumps the database `app` every night, and keeps the last 14 dumps. A compressed dump could not be deduplicated.
apiVersion: berth/v1
kind: Job
name: db-backup
schedule: { cron: "0 2 * * *" }
tasks:
  - name: dump
    transfer:
      from: pipe:pg_dump --format=custom --compress=0 app
      to: az://lake/backup/db/
      backup: { generations: 14, series: db }
    env: { PGHOST: db-leader, PGUSER: postgres, PGPASSWORD: "${secrets.db-password}" }
    # A failover closes the connection.
    retry: { max_attempts: 5, backoff: { initial: 10s } }
