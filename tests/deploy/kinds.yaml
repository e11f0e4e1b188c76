# One task of each kind that the agent image must be able to run.
apiVersion: berth/v1
kind: Job
name: kinds
tasks:
  - name: write
    exec: { command: [bash, -c, 'printf "item\nanchor\n" > "${run.dir}/items.csv"'] }
  - name: copy
    after: [write]
    transfer: { from: "${run.dir}/items.csv", to: "${run.dir}/copy.csv" }
  - name: check
    after: [copy]
    python:
      args: ["${run.dir}/copy.csv"]
      code: |
        import subprocess, sys
        assert open(sys.argv[1]).read() == "item\nanchor\n"
        subprocess.run(["uv", "--version"], check=True)
  - name: contained
    container: { image: busybox, command: [/bin/sh, -c, "[ ! -e /usr ]"] }
  - name: sees-no-secret
    exec: { command: [sh, -c, "[ ! -e /run/secrets/berth ] && ! grep -Rs image_dir /etc/berth"] }
