# Dataset 2: drops lines without an amount. The tenant `sales` may depend on the result.
apiVersion: berth/v1
kind: Job
tenant: ops
name: clean
inputs: "/srv/lake/ops/raw/${window:%Y/%m/%d/%H}.csv"
outputs: { uri: "/srv/lake/ops/clean/${window:%Y/%m/%d/%H}.csv", readers: [sales] }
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
        awk -F, '$2 ~ /^[0-9]+$/' $BERTH_READS > "$BERTH_WRITES"
        echo "version=$(cksum < "$BERTH_WRITES" | cut -d' ' -f1)" > "$BERTH_OUTPUT"
    exec: { command: [sh, make.sh] }
