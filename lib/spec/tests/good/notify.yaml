apiVersion: berth/v1
kind: Job
name: orders
notify:
  - ops-mail
  - { channel: chat, on: [failed] }
tasks:
  - name: load
    exec: { command: ["x"] }
