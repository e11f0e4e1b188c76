apiVersion: berth/v1
kind: Job
name: tabs-in-a-block
tenant: acme
tasks:
  - name: build
    exec:
      command:
        - sh
        - -c
        - |
          cat <<-END
          	all
          	END
    resources: { cpu: 100m memory: 32Mi }
