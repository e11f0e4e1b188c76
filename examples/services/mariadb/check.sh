#!/bin/bash
# Passes if the server can commit, or is a replica whose replication is running.
set -euo pipefail
sql() { mariadb --no-defaults --skip-column-names --execute "$1"; }

is_writable=$(sql 'SELECT NOT @@read_only')
if [ "$is_writable" = 1 ]; then
    # The write stays out of the binary log, so that it never reaches a replica.
    sql 'SET SESSION sql_log_bin = 0, lock_wait_timeout = 5, max_statement_time = 5;
        CREATE TABLE IF NOT EXISTS mysql.health_check (id INT PRIMARY KEY, checked DATETIME(6)) ENGINE = InnoDB;
        REPLACE INTO mysql.health_check VALUES (1, NOW(6))'
elif [ "$(sql "SELECT variable_value FROM information_schema.global_status WHERE variable_name = 'slave_running'")" != ON ]; then
    echo 'the server is read-only, and does not replicate' >&2
    exit 1
fi
