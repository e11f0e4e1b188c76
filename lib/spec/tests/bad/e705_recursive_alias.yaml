apiVersion: berth/v1
kind: Job
name: orders
tasks: &all
  - name: load
    env: *all
