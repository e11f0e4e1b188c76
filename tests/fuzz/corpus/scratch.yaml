apiVersion: berth/v1
kind: Job
name: scratch
services:
  - { name: db, fake: { runs_for: 1h } }
  - { name: cache, after: [db], count: 2, health: { command: [ping] }, fake: { runs_for: 1h } }
  - { name: worker, health: { notify: true, watchdog: 30s }, fake: { runs_for: 1h } }
tasks:
  - { name: load, after: [db], setup: true, fake: {} }
  - { name: query, after: [load, cache, worker], fake: {} }
finally:
  - { name: clean, fake: {} }
