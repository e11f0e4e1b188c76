todo:
  - "user deploy: set `security.user`"
  - "MAILTO: set `notify: CHANNEL`"

apiVersion: berth/v1
kind: Job
name: sweep
tasks:
  - { name: sweep, exec: { command: [sweep] } }
