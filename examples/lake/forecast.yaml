# Dataset 5: extrapolates a month from the last three days.
apiVersion: berth/v1
kind: Job
tenant: finance
name: forecast
window: { size: day, timezone: Europe/Berlin }
inputs: { uri: "/srv/lake/sales/trend/${window:%Y/%m/%d}.csv", from: sales }
outputs: "/srv/lake/finance/forecast/${window:%Y/%m/%d}.csv"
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
        awk '{ print $1 * 10 }' $BERTH_READS > "$BERTH_WRITES"
        echo "version=$(cksum < "$BERTH_WRITES" | cut -d' ' -f1)" > "$BERTH_OUTPUT"
    exec: { command: [sh, make.sh] }
