# Back up a directory every night, and keep the last seven backups.
apiVersion: berth/v1
kind: Job
name: backup
schedule: { cron: "0 3 * * *" }
tasks:
  - name: backup
    transfer: { from: /data/orders/, to: az://lake/backup/orders/, backup: { generations: 7 } }
