apiVersion: berth/v1
kind: Job
name: stopping
tasks:
  - { name: work, after: [clean], exec: { command: [./work] }, stop_signal: SIGSTOP }
  - { name: ready, wait: "az://lake/in/_SUCCESS", stop_scope: main }
on_failure:
  - { name: undo, after: [], exec: { command: [./undo] } }
finally:
  - { name: clean, trigger_rule: always, exec: { command: [./clean] } }
