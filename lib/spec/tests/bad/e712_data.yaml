apiVersion: berth/v1
kind: Job
name: daily
window: { size: hour, timezone: Europe/Berlin }
inputs: ["raw/${window:%Y/%m/%d}", "/raw/${window:%m/%d}", "/raw/{date}", "/raw/${window:%Y/%j}"]
outputs: "/sums/${run.id}"
tasks:
  - name: sum
    exec: { command: [sum] }
