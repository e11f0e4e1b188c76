apiVersion: berth/v1
kind: Job
name: orders
tasks:
  - name: none
    timeout: 3s
  - name: two
    exec: { command: ["x"] }
    container: { image: "y" }
  - name: misspelt
    dokcer: { image: "y" }
  - name: unknown
    kubernetes: { image: "y" }
  - name: bare
    command: ["x"]
