name: orders
tasks:
  - exec: {}
  - name: b
    docker: { command: ["x"] }
    retry: {}
