apiVersion: berth/v1
kind: Job
name: orders
priority: 101
tasks:
  - name: load
    exec: { command: ["x"] }
    env:
      DB_PASSWORD: "hunter2hunter2"
      DB_PASSWORD_FILE: /run/secrets/db
      UPLOAD: AKIAABCDEFGHIJKLMNOP
      API_TOKEN: "${tasks.login.outputs.token}"
      DEPLOY_KEY: |
        -----BEGIN OPENSSH PRIVATE KEY-----
        abcdef
        -----END OPENSSH PRIVATE KEY-----
  - name: together
    exec: { command: ["x"] }
    env: { OTHER_SECRET: hunter2hunter2, 1A: x }
  - name: login
    exec: { command: ["x"] }
