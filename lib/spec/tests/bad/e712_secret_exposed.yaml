apiVersion: berth/v1
kind: Job
name: orders
tasks:
  - name: load
    container: { image: "postgres:17", command: [psql, "${connections.crm.url}"] }
  - name: tell
    exec: { command: [curl, "${secrets.hook}"] }
