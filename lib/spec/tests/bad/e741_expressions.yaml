apiVersion: berth/v1
kind: Job
name: orders
schedule:
  cron: ["0 2 * *", "0 0 * * FRI-MON", "0 2 * * *"]
  iso: R/2026-01-31T02:00:00
  except: { cron: "61 * * * *", at: [] }
  timezone: Berlin
tasks: [{ name: load, exec: { command: [x] } }]
