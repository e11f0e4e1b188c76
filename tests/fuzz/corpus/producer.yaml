apiVersion: berth/v1
kind: Job
name: producer
events: { names: [arrived], files: /in/, every: 1d, quiet: 1s, max_wait: 1m, max: 10 }
outputs: "table://raw/${window:%Y/%m/%d/%H}"
tasks:
  - { name: split, fake: {}, env: { START: "${window.start}" } }
