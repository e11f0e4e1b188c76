# A web server published on a node port, until the run is cancelled or times out.
# `berth run show RUN --tasks` shows the port. Build the image first: examples/images/build.sh
apiVersion: berth/v1
kind: Job
name: site
tasks:
  - name: serve
    container: { image: berth-example-nginx, ports: { http: 80 } }
    files:
      /var/www/html/index.html: "This is run ${run.id}.\n"
    resources: { cpu: 200m, memory: 64Mi }
    timeout: 1h
