apiVersion: berth/v1
kind: Service
name: ingress
replicas: 2
exec: { command: [/usr/sbin/nginx, -p, ./, -c, nginx.conf, -e, stderr] }
resources: { cpu: 100m, memory: 128Mi }
ports:
  https: { port: 8443, publish: 443, proxy_protocol: true }
  http: { port: 8080, publish: 80, proxy_protocol: true }
health: { http: /, port: http, host: shop.example.com, status: 301 }
update: { min_healthy: 2s }
# After SIGQUIT, nginx closes idle connections and finishes the requests in progress.
drain_timeout: 5s
stop_signal: SIGQUIT
stop_scope: main
stop_grace: 1m
files:
  cert.pem: "${secrets.tls/cert}"
  key.pem: "${secrets.tls/key}"
  nginx.conf: |
    daemon off;
    pid nginx.pid;
    error_log stderr;
    events { worker_connections 1024; }

    http {
      access_log off;
      # The default directories are not writable.
      client_body_temp_path body;
      proxy_temp_path proxy;
      fastcgi_temp_path fastcgi;
      scgi_temp_path scgi;
      uwsgi_temp_path uwsgi;

      ssl_certificate cert.pem;
      ssl_certificate_key key.pem;
      ssl_protocols TLSv1.2 TLSv1.3;

      proxy_http_version 1.1;
      proxy_set_header Host $host;
      proxy_set_header X-Real-IP $proxy_protocol_addr;
      proxy_set_header X-Forwarded-For $proxy_protocol_addr;
      proxy_set_header X-Forwarded-Proto https;

      server {
        listen 8080 proxy_protocol default_server;
        listen 8443 ssl proxy_protocol default_server;
        return 404;
      }
      server {
        listen 8080;
        server_name shop.example.com blog.example.com;
        return 301 https://$host$request_uri;
      }
      server {
        listen 8443 ssl;
        server_name shop.example.com;
        location / { proxy_pass http://shop:8000; }
      }
      server {
        listen 8443 ssl;
        server_name blog.example.com;
        location / { proxy_pass http://blog:8000; }
      }
    }
