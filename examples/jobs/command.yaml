# Run a command, and then a second one that depends on it.
apiVersion: berth/v1
kind: Job
name: command
tasks:
  - name: greet
    exec: { command: [echo, "Hello from Berth"] }
  - name: date
    after: [greet]
    exec: { command: [date] }
