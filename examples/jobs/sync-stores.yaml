# Mirror one store to another. Deletes nothing if more than 10% of the files would be deleted.
apiVersion: berth/v1
kind: Job
name: sync-stores
schedule: { every: 1h }
tasks:
  - name: sync
    count: 2 # split the transfer between two tasks, on two nodes if available
    transfer: { from: az://lake/raw/, to: s3://archive/raw/, files: { mirror: 10 } }
