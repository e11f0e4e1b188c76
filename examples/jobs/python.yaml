# Run a Python program.
apiVersion: berth/v1
kind: Job
name: python
tasks:
  - name: report
    python:
      # To install packages, add `requirements: [pandas]`. To run a file, replace `code` with `script: report.py`.
      code: |
        import statistics

        print("The mean order is", statistics.mean([120, 30, 45]))
