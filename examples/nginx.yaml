# A web server published on a node port, until the run is cancelled or times out.
# `berth run show RUN --tasks` shows the port. Build the image first: examples/images/build.sh
apiVersion: berth/v1
kind: Job
name: site
tasks:
  - name: serve
    container:
      image: berth-example-nginx
      command: [sh, -c, "exec nginx -p $HOME -c nginx.conf"]
      ports: { http: 8080 }
      tmpfs: [/var/lib/nginx, /var/log/nginx]
    files:
      index.html: "This is run ${run.id}.\n"
      nginx.conf: |
        daemon off;
        pid /tmp/nginx.pid;
        error_log stderr;
        events {}
        http {
          access_log off;
          server { listen 8080; root .; }
        }
    resources: { cpu: 200m, memory: 64Mi }
    timeout: 1h
