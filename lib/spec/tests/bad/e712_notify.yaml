apiVersion: berth/v1
kind: Job
name: orders
notify:
  - { channel: ops, on: [] }
  - { channel: chat, on: [late, faild] }
  - Ops Mail
  - { on: [failed] }
tasks:
  - name: load
    exec: { command: ["x"] }
