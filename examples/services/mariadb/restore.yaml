# Restores a dump into a new database, whose name must start with `app`. It fails if that database exists.
apiVersion: berth/v1
kind: Job
name: maria-restore
params:
  database: { default: app_restored }
  until: { default: latest, description: A date or time. The newest dump up to then is restored. }
tasks:
  - name: download
    transfer: { from: az://lake/backup/maria/, to: "${run.dir}/dump/", backup: { restore: "${params.until}" } }
  - name: load
    after: [download]
    exec: { command: [bash, -eo, pipefail, load.sh, "${params.database}", "${run.dir}/dump"] }
    env: { MYSQL_PWD: "${secrets.maria-password}" }
    files:
      load.sh: |
        mariadb-admin --no-defaults --host=maria --user=app create "$1"
        cat "$2"/* | mariadb --no-defaults --host=maria --user=app --database="$1"
