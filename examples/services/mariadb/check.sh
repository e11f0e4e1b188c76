#!/bin/bash
# Passes if the server is writable, or is a replica whose replication is running.
[ "$(mariadb --no-defaults --skip-column-names --execute "SELECT NOT @@read_only OR variable_value = 'ON'
    FROM information_schema.global_status WHERE variable_name = 'slave_running'")" = 1 ]
