# A database that persists its data across runs in a volume. Build the image first: examples/images/build.sh
apiVersion: berth/v1
kind: Job
name: ledger
tasks:
  - name: book
    volumes: ["ledger:/var/lib/ledger"]
    container:
      image: berth-example-postgres
      command: [sh, -e, book.sh]
      shared_memory: 64Mi
    files:
      book.sh: |
        data=/var/lib/ledger/data
        export PGHOST=/tmp PGUSER=pg PGDATABASE=postgres PGOPTIONS='-c client_min_messages=warning'
        [ -d $data ] || initdb --pgdata=$data --auth=trust --username=pg > /dev/null
        pg_ctl --pgdata=$data --log=/tmp/log --options='-k /tmp -c listen_addresses=' --wait start > /dev/null
        psql --quiet --command="create table if not exists runs (id text)"
        psql --quiet --command="insert into runs values ('${run.id}')"
        echo "runs so far: $(psql --tuples-only --no-align --command='select count(*) from runs')"
        pg_ctl --pgdata=$data --wait stop > /dev/null
    resources: { cpu: 500m, memory: 256Mi }
    stop_grace: 30s
