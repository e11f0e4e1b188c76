# The host's PostgreSQL, with an entrypoint that starts as root, takes over the data directory and drops its privileges.
bin=$BERTH_TEST_POSTGRES
mkdir -p usr/local/bin
for program in initdb pg_ctl postgres psql; do
    copy_program "$bin/$program" "$bin/$program"
    ln -s "$bin/$program" usr/local/bin
done
modules=$("$bin/pg_config" --pkglibdir)
cp -rL --parents "$modules/plpgsql.so" "$modules/dict_snowball.so" "$("$bin/pg_config" --sharedir)" /usr/share/zoneinfo/UTC .
install -d -o 999 -g 999 var/lib/postgresql var/lib/postgresql/data run/postgresql

cat > usr/local/bin/entrypoint <<'END'
#!/bin/sh -e
if [ "$(id -u)" = 0 ]; then
    chown -R postgres "$PGDATA" /var/run/postgresql
    chmod 700 "$PGDATA"
    exec gosu postgres "$0" "$@"
fi
[ -e "$PGDATA/PG_VERSION" ] || initdb --auth=trust --no-sync >&2
exec "$@"
END
cat > usr/local/bin/count-visits <<'END'
#!/bin/sh -e
pg_ctl --wait --options=-F start >&2
psql -qAt -h localhost -c 'create table if not exists visits ()' -c 'insert into visits default values' -c 'select count(*) from visits'
pg_ctl --wait stop >&2
END
chmod +x usr/local/bin/entrypoint usr/local/bin/count-visits
