# Dataset 3: sums the 23, 24 or 25 hours of a day per shop.
apiVersion: berth/v1
kind: Job
tenant: sales
name: daily
window: { size: day, timezone: Europe/Berlin }
inputs: { uri: "/srv/lake/ops/clean/${window:%Y/%m/%d/%H}.csv", from: ops }
outputs: "/srv/lake/sales/daily/${window:%Y/%m/%d}.csv"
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
        awk -F, '{ sum[$1] += $2 } END { for (shop in sum) print shop "," sum[shop] }' $BERTH_READS | sort > "$BERTH_WRITES"
        echo "version=$(cksum < "$BERTH_WRITES" | cut -d' ' -f1)" > "$BERTH_OUTPUT"
    exec: { command: [sh, make.sh] }
