# A Python program in a container, with its input data inline. Build the image first: examples/images/build.sh
apiVersion: berth/v1
kind: Job
name: report
tasks:
  - name: add
    files:
      orders.csv: |
        customer,amount
        acme,120
        umbrella,30
        acme,45
    container: { image: "berth-example-python", command: [python3, report.py] }
    resources: { cpu: 200m, memory: 128Mi }
  - name: print
    after: [add]
    exec: { command: [echo, "the best customer is ${tasks.add.outputs.best}"] }
    resources: { cpu: 100m, memory: 32Mi }
