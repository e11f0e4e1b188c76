# Dataset 4: sums a day and the two preceding days.
apiVersion: berth/v1
kind: Job
tenant: sales
name: trend
window: { size: day, timezone: Europe/Berlin }
inputs: { uri: "/srv/lake/sales/daily/${window:%Y/%m/%d}.csv", lookback: 2 }
outputs: { uri: "/srv/lake/sales/trend/${window:%Y/%m/%d}.csv", readers: [finance] }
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
        awk -F, '{ sum += $2 } END { print sum }' $BERTH_READS > "$BERTH_WRITES"
        echo "version=$(cksum < "$BERTH_WRITES" | cut -d' ' -f1)" > "$BERTH_OUTPUT"
    exec: { command: [sh, make.sh] }
