name: orders
tasks:
  - exec: {}
  - name: b
    container: { command: ["x"] }
    retry: {}
