apiVersion: berth/v1
kind: Job
name: daily
schedule: { cron: "0 2 * * *", timezone: Europe/Berlin }
on_stale: rebuild
inputs:
  - { uri: "table://rates/${window:%Y%m%d}", from: bank, lookback: 6 }
  - { uri: "/lookup/regions.csv", optional: true }
events: { names: [order], files: "az://lake/in/*.csv", quiet: 10s }
tasks:
  - name: fetch
    transfer: { from: "az://lake/raw/${window:%Y/%m/%d}/", to: "/stage/${window:%Y-%m-%d}/" }
  - name: sum
    after: [fetch]
    inputs: ["/stage/${window:%Y-%m-%d}/*.json", "/hours/${window:%Y/%m/%d/%H}", "/prices/${window:%Y-%m}"]
    preconditions: { exists: "/prices/${window:%Y-%m}", min_size: 1Ki }
    outputs: { uri: "/sums/${window:%Y-%m-%d}.csv", readers: bank }
    exec: { command: [sum, "${window.start}", "${params.events}"] }
