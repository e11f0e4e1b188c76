# Export the result of a query to a daily CSV file.
apiVersion: berth/v1
kind: Job
name: export-table
schedule: { cron: "30 5 * * *" }
tasks:
  - name: export
    transfer:
      from: pg://crm/
      to: "az://lake/reports/${run.date}.csv"
      rows:
        query: "SELECT id, name, country FROM customers JOIN countries USING (country_id)"
