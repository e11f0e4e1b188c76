# Restores a dump into a new database. It fails if that database exists.
apiVersion: berth/v1
kind: Job
name: db-restore
params:
  database: { default: app_restored }
  until: { default: latest, description: A date or time. The newest dump up to then is restored. }
tasks:
  - name: download
    transfer: { from: az://lake/backup/db/, to: "${run.dir}/dump/", backup: { restore: "${params.until}" } }
  - name: load
    after: [download]
    exec: { command: [sh, -e, load.sh, "${params.database}", "${run.dir}/dump"] }
    env: { PGHOST: db-leader, PGUSER: postgres, PGPASSWORD: "${secrets.db-password}" }
    files:
      load.sh: |
        createdb --template=template0 -- "$1"
        pg_restore --single-transaction --dbname="$1" "$2"/*
