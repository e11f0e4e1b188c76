#!/bin/bash
# Starts MariaDB. On an empty volume, it first creates the database `app` and, if $PRIMARY is set, copies that server.
set -euo pipefail
server=(/usr/sbin/mariadbd --no-defaults --server-id="$SERVER_ID" --log-basename=maria --skip-name-resolve
    --character-set-server=utf8mb4 --pid-file=/tmp/mariadb.pid)

# Prints its argument as an SQL string.
quote() { printf "'%s'" "$(sed "s/['\\\\]/&&/g" <<< "$1")"; }

initial_sql() {
    cat << SQL
CREATE DATABASE app;
CREATE USER app IDENTIFIED BY $(quote "$APP_PASSWORD"), replicator IDENTIFIED BY $(quote "$REPLICATION_PASSWORD");
GRANT ALL ON \`app%\`.* TO app;
GRANT REPLICATION SLAVE, BINLOG MONITOR, RELOAD, SELECT, SHOW VIEW, EVENT, TRIGGER ON *.* TO replicator;
SQL
    if [ -n "${PRIMARY:-}" ]; then
        echo "CHANGE MASTER TO MASTER_HOST = $(quote "$PRIMARY"), MASTER_USER = 'replicator',
            MASTER_PASSWORD = $(quote "$REPLICATION_PASSWORD"), MASTER_CONNECT_RETRY = 2;"
        MYSQL_PWD=$REPLICATION_PASSWORD mariadb-dump --no-defaults --host="$PRIMARY" --user=replicator \
            --single-transaction --master-data --gtid --routines --events --all-databases --ignore-database=mysql
    fi
}

# The directory gets its final name last, so an interrupted initialization starts over.
if [ ! -d /data/mariadb ]; then
    rm -rf /data/new
    mariadb-install-db --no-defaults --datadir=/data/new --skip-test-db --skip-name-resolve \
        --auth-root-socket-user="$(id -un)"
    "${server[@]}" --datadir=/data/new --skip-networking --socket=/tmp/new.sock &
    until [ -S /tmp/new.sock ]; do
        kill -0 $!
        sleep 0.2
    done
    { initial_sql; echo 'SHUTDOWN;'; } | mariadb --no-defaults --socket=/tmp/new.sock
    wait $!
    mv /data/new /data/mariadb
fi

# `RESET REPLICA ALL` deletes this file, so a promoted replica stays writable after a restart.
if [ -e /data/mariadb/master.info ]; then server+=(--read-only); fi
exec "${server[@]}" --datadir=/data/mariadb --bind-address=0.0.0.0 \
    --log-bin --log-slave-updates --binlog-format=row --sync-binlog=1 --expire-logs-days=7 --gtid-strict-mode
