apiVersion: berth/v1
kind: Job
name: nightly
schedule:
  cron: [0 2 * * MON-FRI, 0 6 * * SAT]
  at: 2026-12-01T02:00:00+01:00
  except:
    cron: ["* * 24-26 12 *"]
  timezone: Europe/Berlin
  dst: literal
  not_before: "2026-01-01T00:00:00Z"
  not_after: "2030-01-01T00:00:00Z"
  count: 1000
  jitter: 5m
  catch_up: { policy: all, window: 7d }
concurrency: { limit: 2, overlap: buffer_one }
tasks: [{ name: load, exec: { command: [x] } }]
