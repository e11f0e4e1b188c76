# A small distribution: BusyBox, a few users, and a stand-in for gosu.
mkdir -p bin etc home/app run usr/local/bin var/lib var/log
mkdir -m 700 root
mkdir -m 1777 tmp
ln -s /run var/run
chown 1000:1000 home/app

cp "$(command -v busybox)" bin/busybox
for applet in $(busybox --list | grep -vx busybox); do ln -s busybox "bin/$applet"; done

cat > etc/passwd <<'END'
root:x:0:0:root:/root:/bin/sh
nginx:x:101:101::/nonexistent:/bin/false
postgres:x:999:999::/var/lib/postgresql:/bin/sh
app:x:1000:1000::/home/app:/bin/sh
nobody:x:65534:65534::/nonexistent:/bin/sh
END
cat > etc/group <<'END'
root:x:0:
audio:x:29:app
staff:x:50:postgres,app
nginx:x:101:
postgres:x:999:
app:x:1000:
nogroup:x:65534:
END

copy_program "$(command -v setpriv)" /usr/bin/setpriv
cat > usr/local/bin/gosu <<'END'
#!/bin/sh
user=$1
shift
exec /usr/bin/setpriv --reuid "$user" --regid "$(id -g "$user")" --init-groups "$@"
END
chmod +x usr/local/bin/gosu
