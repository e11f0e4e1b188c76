# Restore the latest complete backup, or the backup of a date: berth job run restore.yaml -p until=2026-01-31
apiVersion: berth/v1
kind: Job
name: restore
params:
  until: { default: latest }
tasks:
  - name: restore
    transfer: { from: az://lake/backup/orders/, to: /data/restored/, backup: { restore: "${params.until}" } }
