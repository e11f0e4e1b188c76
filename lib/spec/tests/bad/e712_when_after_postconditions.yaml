apiVersion: berth/v1
kind: Job
name: shards
tasks:
  - { name: shard, count: 3, postconditions: /data/done, exec: { command: [x] } }
  - { name: wipe, after: [shard], trigger_rule: all_failed, exec: { command: [x] } }
