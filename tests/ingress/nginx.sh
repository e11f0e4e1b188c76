#!/bin/sh
# Runs nginx with the configuration from docs/guides/ingress.md, on loopback ports and with a new private CA.
#
# Usage: nginx.sh DIRECTORY API_PORT UI_PORT "SERVER..." "UI_SERVER..."
# DIRECTORY must contain the cluster's CA as berth-ca.pem. The CA that clients must trust is written to ingress-ca.pem.
set -eu
guide=$(realpath "$(dirname "$0")/../../docs/guides/ingress.md")
cd "$1"

new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
$new -subj /CN=ingress-ca -keyout ingress-ca.key -out ingress-ca.pem 2>/dev/null
$new -subj /CN=ingress -keyout berth.key -out berth.pem -CA ingress-ca.pem -CAkey ingress-ca.key \
    -addext subjectAltName=DNS:localhost,DNS:berth.localhost -addext basicConstraints=CA:FALSE 2>/dev/null

{
    echo "daemon off; master_process off; pid nginx.pid; error_log stderr notice; events {} http { access_log access.log;"
    for kind in client_body proxy fastcgi uwsgi scgi; do echo "${kind}_temp_path nginx-$kind;"; done
    sed -n '/^```nginx/,/^```$/{/^```/!p}' "$guide" |
        sed -e "s|/etc/nginx|$PWD|" \
            -e "s|server 10.0.0.1:7070.*|$(printf 'server %s; ' $4)|" \
            -e "s|server 10.0.0.1:7080.*|$(printf 'server %s; ' $5)|" \
            -e "0,/listen 443/s//listen 127.0.0.1:$2/" \
            -e "s/listen 443/listen 127.0.0.1:$3/"
    echo "}"
} >nginx.conf
exec "$BERTH_TEST_NGINX" -p "$PWD" -e stderr -c nginx.conf
