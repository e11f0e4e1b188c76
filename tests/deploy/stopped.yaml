# A run that succeeds only if its first attempt gets a stop signal, and if that uses no retry.
apiVersion: berth/v1
kind: Job
name: stopped
tasks:
  - name: work
    env: { DIR: "${run.dir}" }
    retry: { max_attempts: 1 }
    resources: { cpu: 100m, memory: 16Mi }
    exec:
      command:
        - sh
        - -c
        - |
          cd "$DIR"
          if [ -e begun ]; then exec test -e signaled; fi
          touch begun
          trap 'touch signaled; exit 1' TERM
          echo "running on $BERTH_NODE"
          sleep 600 &
          wait
