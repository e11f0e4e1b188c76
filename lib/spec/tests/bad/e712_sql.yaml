apiVersion: berth/v1
kind: Job
name: orders
tasks:
  - name: prune
    sql: { connection: crm, run: [DELETE FROM orders, COMMIT] }
  - name: report
    exec: { command: [./report] }
    connections: { crm: PG, shop: PG }
    env: { KEY: "${connections.crm.key}" }
