# Store the output of any command that is installed on the node.
apiVersion: berth/v1
kind: Job
name: dump-database
schedule: { cron: "0 1 * * *" }
tasks:
  - name: dump
    transfer: { from: "pipe:pg_dump --dbname=$DATABASE", to: "az://lake/dumps/${run.date}.sql" }
    env:
      DATABASE: "${secrets.crm-url}"
