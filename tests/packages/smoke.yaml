# The job that every package runs: a command, a transfer and a Python task, each of which needs the previous one's file.
apiVersion: berth/v1
kind: Job
name: smoke
tasks:
  - name: write
    exec: { command: [sh, -c, 'echo anchor > "${run.dir}/original.txt"'] }
  - name: copy
    after: [write]
    transfer: { from: "${run.dir}/original.txt", to: "${run.dir}/copy.txt" }
  - name: check
    after: [copy]
    python:
      args: ["${run.dir}/copy.txt"]
      code: |
        import sys
        assert open(sys.argv[1]).read() == "anchor\n"
