apiVersion: berth/v1
kind: Job
name: 7
tenant:
priority: "3"
schedule: daily
tasks:
  - name: a
    count: "3"
    exec: { command: [sleep, 5] }
  - name: b
    count: 010
    exec: { command: ls | wc }
  - name: c
    after: a
    count: no
    exec: ["x"]
    env: [A=b]
  - name: d
    count: 1_000
    timeout: 1:30
    exec: { command: [a, b: c] }
  - just a text
  - name: e
    count: 1e3
    on_disconnect: stop
    exec: { command: [] }
    env: { EMPTY: , [x]: 1 }
