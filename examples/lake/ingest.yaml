# Dataset 1: ingests one hour of `SHOP,AMOUNT` lines. See README.md for how to run all five jobs.
apiVersion: berth/v1
kind: Job
tenant: ops
name: ingest
inputs: "/srv/lake/source/${window:%Y/%m/%d/%H}.csv"
outputs: "/srv/lake/ops/raw/${window:%Y/%m/%d/%H}.csv"
tasks:
  - name: make
    resources: { cpu: 100m, memory: 32Mi }
    retry: { max_attempts: 3 }
    files:
      make.sh: |
        set -eu
        umask 022
        echo "$BERTH_JOB $BERTH_WINDOW_START" >> /srv/lake/$BERTH_TENANT/built.log
        mkdir -p "$(dirname "$BERTH_WRITES")"
        cat $BERTH_READS > "$BERTH_WRITES"
        echo "version=$(cksum < "$BERTH_WRITES" | cut -d' ' -f1)" > "$BERTH_OUTPUT"
    exec: { command: [sh, make.sh] }
