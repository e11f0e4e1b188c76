# nginx, whose master starts as root, listens on port 80, and logs through links to the standard streams.
copy_program "$BERTH_TEST_NGINX" /usr/sbin/nginx
mkdir -p etc/nginx/conf.d usr/share/nginx/html var/lib/nginx var/log/nginx
ln -s /dev/stdout var/log/nginx/access.log
ln -s /dev/stderr var/log/nginx/error.log
echo welcome > usr/share/nginx/html/index.html

cat > etc/nginx/nginx.conf <<'END'
user nginx;
pid /var/run/nginx.pid;
error_log /var/log/nginx/error.log;
events {}
http {
    log_format short '$uri $status';
    access_log /var/log/nginx/access.log short;
    include /etc/nginx/conf.d/*.conf;
}
END
echo 'server { listen PORT; root /usr/share/nginx/html; }' > etc/nginx/conf.d/default.conf

cat > entrypoint <<'END'
#!/bin/sh -e
sed -i s/PORT/80/ /etc/nginx/conf.d/default.conf
exec "$@"
END
chmod +x entrypoint
