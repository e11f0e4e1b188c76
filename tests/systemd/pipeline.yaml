# The first attempts run until the shutdown. `check` succeeds only if the second ones have found their files.
apiVersion: berth/v1
kind: Job
name: pipeline
tasks:
  - name: dies
    volumes: ["data:/data"]
    resources: { cpu: 100m, memory: 32Mi }
    exec:
      command: [sh, -c, 'cd /data; [ -e begun ] && exec touch "${run.dir}/dies"; touch begun; exec sleep 6000']
  - name: exits
    resources: { cpu: 100m, memory: 32Mi }
    exec:
      command: [sh, -c, 'cd "${run.dir}"; [ -e stopped ] && exec touch exits; trap "touch stopped; exit 0" TERM; sleep 6000 & wait']
  - name: check
    after: [dies, exits]
    resources: { cpu: 100m, memory: 32Mi }
    exec: { command: [ls, "${run.dir}/dies", "${run.dir}/exits"] }
