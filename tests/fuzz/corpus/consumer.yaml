apiVersion: berth/v1
kind: Job
name: consumer
window: { size: day, timezone: Europe/Berlin }
on_stale: rebuild
inputs: { uri: "table://raw/${window:%Y/%m/%d/%H}", lookback: 1 }
outputs: { uri: "table://daily/${window:%Y/%m/%d}", readers: [other] }
tasks:
  - { name: split, fake: {}, env: { END: "${window.end}" } }
