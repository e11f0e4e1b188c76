apiVersion: berth/v1
kind: Job
name: handlers
cleanup_timeout: 5m
tasks:
  - { name: load, exec: { command: [./load] }, stop_signal: SIGINT, stop_scope: main }
on_failure:
  - { name: undo, after: [load], exec: { command: [./undo] } }
  - { name: report, after: [undo], exec: { command: [./report] } }
finally:
  - { name: unlock, after: [load], exec: { command: [./unlock] } }
  - { name: clean, exec: { command: [./clean] }, stop_signal: SIGHUP, preconditions: "az://lake/idle" }
