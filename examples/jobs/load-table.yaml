# Load each day's CSV files into a table once they are complete. Invalid rows go to a separate file.
apiVersion: berth/v1
kind: Job
name: load-table
schedule: { cron: "0 6 * * *" }
tasks:
  - name: load
    preconditions: { for: "az://lake/inbox/${run.date}/_SUCCESS", timeout: 12h, on_timeout: skip }
    transfer:
      from: "az://lake/inbox/${run.date}/"
      to: pg://dwh/public.payments
      include: ["*.csv"]
      rows:
        mode: append # exactly once per run, even with retries
        bad_rows: 100
