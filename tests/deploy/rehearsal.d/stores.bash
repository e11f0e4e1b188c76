# shellcheck shell=bash
# The customers' stores: starts them on the machine, fills them, and checks them, all without Berth.

HOST=192.0.2.1
STORES=/var/lib/stores
FIXTURES=$PWD/executors/transfer/tests/integration
STORAGE_KEY=$(openssl rand -base64 32)

pg() { "$BERTH_TEST_POSTGRES/psql" -XAtq -v ON_ERROR_STOP=1 -h /tmp -U postgres -d "$1" -c "$2"; }
maria() { mariadb --no-defaults --socket /tmp/mariadb.sock --batch --skip-column-names -e "$1"; }
cql() { "${BERTH_TEST_CLIENTS%/*}/cqlsh" --request-timeout 120 $HOST -e "$1"; }
solr() { curl -fsS "http://127.0.0.1:8983/solr/$1"; }

# Evaluates a Python expression, in which `db` is the named database.
mongo() {
    "$BERTH_TEST_CLIENTS" -c "import pymongo; db = pymongo.MongoClient('$HOST')['$1']; print($2)"
}

blobs() {
    RCLONE_AZUREBLOB_ACCOUNT=lake RCLONE_AZUREBLOB_KEY=$STORAGE_KEY RCLONE_AZUREBLOB_ENDPOINT=http://$HOST:10000/lake \
        "$BERTH_TEST_RCLONE" --config /dev/null "$@"
}

start_postgres() {
    local as_postgres=(setpriv --reuid postgres --regid postgres --clear-groups)
    install -d -o postgres postgres
    "${as_postgres[@]}" "$BERTH_TEST_POSTGRES/initdb" --no-sync --auth trust postgres
    echo 'host all all all scram-sha-256' >>postgres/pg_hba.conf
    "${as_postgres[@]}" "$BERTH_TEST_POSTGRES/postgres" -D postgres -h $HOST -k /tmp
}

start_mariadb() {
    mkdir mariadb
    "$BERTH_TEST_MARIADB" --no-defaults --user=root --skip-grant-tables --datadir="$PWD/mariadb" --socket=/tmp/mariadb.sock
}

start_mongodb() {
    mkdir mongodb
    "$BERTH_TEST_MONGODB" --quiet --bind_ip $HOST --dbpath mongodb --setParameter diagnosticDataCollectionEnabled=false
}

start_cassandra() {
    local files=$FIXTURES/connectors/cassandra jars=$BERTH_TEST_CASSANDRA
    sed "s/\$STORAGE_PORT/7000/; s/\$PORT/9042/; s/^rpc_address:.*/rpc_address: $HOST/; /^authenticator:/,\$d" \
        "$files/cassandra.yaml" >cassandra.yaml
    "$BERTH_TEST_JAVA_17/bin/java" "@$files/jvm.options" -cp "$jars/*" "-javaagent:$jars/jamm-0.4.0.jar" \
        "-Dcassandra.config=file://$PWD/cassandra.yaml" org.apache.cassandra.service.CassandraDaemon
}

start_solr() {
    local customer core
    for customer in "${CUSTOMERS[@]}"; do
        core=solr/customers--$customer
        install -D -t "$core/conf" "$FIXTURES"/search/solr/{solrconfig,schema}.xml
        touch "$core/core.properties"
    done
    echo '<solr/>' >solr/solr.xml

    # The embedded server listens only on the loopback interface.
    echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
    iptables -w -t nat -A PREROUTING -d $HOST -p tcp --dport 8983 -j DNAT --to-destination 127.0.0.1
    java -Xmx512m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp "$BERTH_TEST_SOLR/*" "-Dsolr.install.dir=$PWD" \
        "$FIXTURES/search/solr/Solr.java" "$PWD/solr" 8983
}

start_azurite() {
    AZURITE_ACCOUNTS=lake:$STORAGE_KEY "$BERTH_TEST_AZURITE" --silent --skipApiVersionCheck --disableTelemetry \
        --location azurite --blobHost $HOST
}

# Serves a directory of wheels as a package index (PEP 503).
start_index() {
    local wheel project
    for wheel in "$WHEELS"/*.whl; do
        project=$(basename "$wheel" | cut -d - -f 1 | tr '[:upper:]_' '[:lower:]-')
        mkdir -p "index/$project"
        ln -s "$wheel" "index/$project/"
    done
    python3 -m http.server --bind $HOST --directory index 8080
}

start_stores() {
    local store
    mkdir $STORES
    for store in postgres mariadb mongodb cassandra solr azurite index; do
        (cd $STORES && "start_$store") &>"/var/log/$store.log" &
    done
}

wait_for_stores() {
    eventually pg postgres 'SELECT 1'
    eventually maria 'SELECT 1'
    eventually mongo admin 'db.command("ping")'
    eventually blobs mkdir :azureblob:backup
    eventually solr "customers--${CUSTOMERS[-1]}/select?q=*:*"
    eventually cql 'SELECT key FROM system.local'
}

# Creates a customer's databases. The numbers depend on its name, so that one customer's results cannot pass for another's.
create_sources() {
    local customer=$1
    pg postgres "CREATE ROLE $customer"
    pg postgres "CREATE DATABASE $customer OWNER $customer"
    pg "$customer" "SET ROLE $customer;
        CREATE TABLE authors AS SELECT n AS author_id, '$customer-' || n AS author FROM generate_series(0, 1) n;
        CREATE TABLE customers (customer, region) AS VALUES (1, 'north'), (2, 'north'), (3, 'south');
        CREATE TABLE occurrences (job text, logical_date timestamptz)"
    maria "CREATE DATABASE $customer; CREATE TABLE $customer.orders (customer int, day date, amount decimal(9, 2));
        INSERT INTO $customer.orders VALUES (2, '2026-01-31', 0.10), (3, '2026-01-31', ${#customer})"
    mongo "$customer" "db.tickets.insert_many({'customer': n, 'is_open': n == 1} for n in [1, 1, 2, 3])" >/dev/null
    cql "CREATE KEYSPACE $customer WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1};
        CREATE TABLE $customer.page_views (customer int PRIMARY KEY, views bigint);
        INSERT INTO $customer.page_views (customer, views) VALUES (1, $((2 ** 53)));
        INSERT INTO $customer.page_views (customer, views) VALUES (2, ${#customer})"
    mkdir -p "$WORK/data/customers--$customer/orders"
    grow_sources "$customer" 0
}

# Adds the Nth article, order and file of a customer.
grow_sources() {
    local customer=$1 n=$2 orders=$WORK/data/customers--$1/orders
    mongo "$customer" "db.articles.insert_one({'title': 'Article $n', 'author_id': $n % 2,
        'body': '<script>track()</script><p>The <b>harbor</b> of $customer has berth &#35;$n.</p>'})" >/dev/null
    maria "INSERT INTO $customer.orders VALUES (1, '2026-01-31', $n + 1.01)"
    head -c 20000 /dev/urandom >"$WORK/scan"
    mv "$WORK/scan" "$orders/scan-$n.bin"
    echo "order $n of $customer" >>"$orders/journal.txt"
}

# The index has each article once, as the edited job writes it.
check_index() {
    local customer=$1 count n
    count=$(mongo "$customer" 'db.articles.count_documents({})')
    for ((n = 0; n < count; n++)); do
        echo "Article $n|The harbor of $customer has berth #$n.|$customer-$((n % 2))|second"
    done | sort >/tmp/expected
    solr "customers--$customer/select?q=*:*&rows=100000" |
        jq -r '.response.docs[] | [.title, .body, .author, .edition] | join("|")' | sort | diff /tmp/expected -
    echo "Solr has all $count articles"
}

# The report has the sums of the edited job, which leaves out small orders.
check_report() {
    local customer=$1 north
    north=$(maria "SELECT sum(amount) FROM $customer.orders WHERE customer < 3 AND amount >= 1")
    printf '%s\n' "north|$north|2|$((2 ** 53 + ${#customer}))" "south|${#customer}.00||" >/tmp/expected
    pg "$customer" 'SELECT * FROM region_report ORDER BY region' | diff /tmp/expected -
    echo "PostgreSQL has the revenue $north"
}

# The stored files reveal no name or content, and the newest generation restores the directory.
check_backup() {
    local customer=$1 copy=$WORK/backup-$1 generations
    blobs copy ":azureblob:backup/customers--$customer" "$copy"
    exits_with 1 grep -r -e journal.txt -e "of $customer" "$copy"

    # The edited job keeps three, and one for each of at most two weeks.
    generations=("$copy"/generations/*)
    ((${#generations[@]} <= 5))

    "$BERTH_TEST_BACKUP_PYTHON" "$FIXTURES/backups/restore.py" "${generations[-1]}" "$copy.restored" "$WORK/$customer.key"
    diff -r "$WORK/data/customers--$customer/orders" "$copy.restored"
    echo "the newest of ${#generations[@]} generations equals its source"
}
