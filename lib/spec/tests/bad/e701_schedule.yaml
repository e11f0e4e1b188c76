apiVersion: berth/v1
kind: Job
name: orders
schedule: { every: 1h, tz: Europe/Berlin, start: "2026-12-01T02:00:00Z", exclude: { crontab: "* 2 * * *" }, catch_up: { policy: some, max: 0 }, overlap: queue, dialect: quarz, dst: no }
tasks: [{ name: load, exec: { command: [x] } }]
