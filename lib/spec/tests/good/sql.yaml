apiVersion: berth/v1
kind: Job
name: orders
events: { queue: "azqueue://acme/orders", encoding: base64 }
tasks:
  - name: prune
    sql:
      connection: crm
      run:
        - DELETE FROM orders WHERE day < ${run.date}
        - SELECT count(*) AS remaining FROM orders
  - name: report
    after: [prune]
    container: { image: "postgres:17", command: [psql, -f, report.sql] }
    connections: { crm: PG }
    env: { PGDATABASE: archive }
