# Dumps the database `app` every night, and keeps the last 14 dumps. A compressed dump could not be deduplicated.
apiVersion: berth/v1
kind: Job
name: maria-backup
schedule: { cron: "0 2 * * *" }
tasks:
  - name: dump
    transfer:
      from: pipe:mariadb-dump --no-defaults --host=maria --user=replicator --single-transaction --routines --events app
      to: az://lake/backup/maria/
      backup:
        generations: 14
        series: maria
    env: { MYSQL_PWD: "${secrets.maria-replication-password}" }
    retry: { max_attempts: 5, backoff: { initial: 10s } }
