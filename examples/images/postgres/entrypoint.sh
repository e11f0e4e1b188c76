# Gives the data directory to the user `postgres`, initializes it once, and runs the command as that user.
as_postgres="setpriv --reuid postgres --regid postgres --init-groups"
install -d -o postgres -g postgres -m 700 "$PGDATA"
[ -e "$PGDATA/PG_VERSION" ] || $as_postgres initdb --auth=trust > /dev/null
exec $as_postgres "$@"
