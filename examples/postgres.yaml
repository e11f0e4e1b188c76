# A database that persists its data across runs in a volume. Build the image first: examples/images/build.sh
apiVersion: berth/v1
kind: Job
name: ledger
tasks:
  - name: book
    volumes: ["ledger:/var/lib/postgresql/data"]
    container:
      image: berth-example-postgres
      command: [sh, -e, book.sh]
    files:
      book.sh: |
        pg_ctl --log=/tmp/log --wait start > /dev/null
        psql --quiet --command="create table if not exists runs (id text)"
        psql --quiet --command="insert into runs values ('${run.id}')"
        echo "runs so far: $(psql --tuples-only --no-align --command='select count(*) from runs')"
        pg_ctl --wait stop > /dev/null
    resources: { cpu: 500m, memory: 256Mi }
    stop_grace: 30s
