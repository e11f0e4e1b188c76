# Back up a directory every night, and keep the last seven backups, and one for each of four weeks.
apiVersion: berth/v1
kind: Job
name: backup
schedule: { cron: "0 3 * * *" }
tasks:
  - name: backup
    transfer: { from: /data/orders/, to: az://lake/backup/orders/, backup: { generations: 7, keep_weekly: 4 } }
