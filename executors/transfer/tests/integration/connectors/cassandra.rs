//! Cassandra as a source and a destination, checked with its Python driver and `cqlsh`.
//!
//! `fixture.copy(from, to, options)` runs a transfer, with one option per line, and `expect(code, text)`
//! checks its exit code and that stderr contains `text`. `fixture.sql` returns the first value of a query on
//! `pg://crm`. `cassandra.cql` queries `cassandra://wide`, and returns a line per row. With `exact true`, a
//! transfer fails if it would lose anything.

pub(crate) mod server;

use std::fs;
use std::process::Stdio;

use anyhow::{Result, ensure};

use super::{Fixture, changes, conformance};
use crate::support::{PrivateCa, exit, wait_for};
use server::Cassandra;

const MERGE: &str = "rows merge\nverify read_back\n";
const ALL_TYPES: &str = "id int, seq timeuuid, shared text STATIC, a ascii, b blob, flag boolean, day date, \
    amount decimal, d double, span duration, f float, ip inet, tiny tinyint, small smallint, big bigint, huge varint, \
    note text, clock time, at timestamp, token_id uuid, tags set<text>, nested list<frozen<set<int>>>, \
    times map<int, timestamp>, pair tuple<int, blob>, home address, embedding vector<float, 2>, PRIMARY KEY (id, seq)";
const ALL_VALUES: &str = r#"INSERT INTO typed (id, seq, shared, a, b, flag, day, amount, d, span, f, ip, tiny, small,
    big, huge, note, clock, at, token_id, tags, nested, times, pair, home, embedding) VALUES (1, now(), 's', 'a', 0x00ff,
    true, '1969-12-31', 123456789012345678901234567890.0100, 0.1234567890123456, -1y2d3ns, 0.1, '::1', -128, 1,
    -9223372036854775808, -100000000000000000000000000000, 'a,"b" \n é', '23:59:59.123456789',
    '1969-12-31 23:59:59.999+0000', uuid(), {'it''s', 'x, y'}, [{2, 10}], {1: 1000}, (null, 0xff), {street: 'x'},
    [0.1, -2])"#;

/// The scenarios share one server. Their order matters, because some read the tables of earlier ones.
#[test]
fn tables_are_read_and_merged() -> Result<()> {
    let Some(fixture) = changes::replica_set()? else { return Ok(()) };
    let Some(cassandra) = Cassandra::start(&fixture)? else { return Ok(()) };

    conformance::check(&fixture, "cassandra", "wide")?;
    token_ranges_cover_each_row_once(&fixture)?;
    all_types_are_exact(&fixture, &cassandra)?;
    expiry_and_layout_are_reported(&fixture, &cassandra)?;
    sets_are_equal_in_any_order_but_lists_are_not(&fixture, &cassandra)?;
    sparse_partitions_are_copied(&fixture, &cassandra)?;
    cqlsh_exports_are_read(&fixture, &cassandra)?;
    null_clears_values_without_needless_tombstones(&fixture, &cassandra)?;
    rows_and_schema_are_checked_before_any_change(&fixture, &cassandra)?;
    loads_are_incremental_in_both_directions(&fixture, &cassandra)?;
    stream_deletes_rows_and_advances_only_when_verified(&fixture, &cassandra)?;
    killed_loads_leave_nothing_missing_or_duplicated(&fixture, &cassandra)?;
    connections_are_checked(&fixture, &cassandra)
}

/// Compares two tables as the server prints them.
fn ensure_equal(cassandra: &Cassandra, one: &str, other: &str) -> Result<()> {
    let one = cassandra.cql(&format!("SELECT JSON * FROM {one}"))?;
    let other = cassandra.cql(&format!("SELECT JSON * FROM {other}"))?;
    ensure!(one == other && !one.is_empty(), "the tables differ:\n{one}\n{other}");
    Ok(())
}

/// Reads the table of the conformance test.
fn token_ranges_cover_each_row_once(fixture: &Fixture) -> Result<()> {
    let copy = |options: &str| fixture.copy("cassandra://wide/conformance", "pg://crm/returned", options);
    fixture.sql("TRUNCATE returned")?;

    // That table has 5,000 generated rows and three with extreme values.
    copy("splits 7\nexact true")?.expect(exit::OK, "5003 rows written")?;
    fixture.ensure_equal("expected", "returned")
}

fn all_types_are_exact(fixture: &Fixture, cassandra: &Cassandra) -> Result<()> {
    cassandra.cql("CREATE TYPE address (street text, zip int)")?;
    for table in ["typed", "returned", "imported"] {
        cassandra.cql(&format!("CREATE TABLE {table} ({ALL_TYPES})"))?;
    }
    cassandra.cql(ALL_VALUES)?;
    cassandra.cql("INSERT INTO typed (id, seq, note, d) VALUES (2, now(), '', NaN)")?;
    cassandra.cql(r#"INSERT INTO typed JSON '{"id": 3, "seq": "50554d6e-29bb-11e5-b345-feff819cdc9f", "note": "\"a\n\\n\t"}'"#)?;

    fixture.copy("cassandra://wide/typed", "cassandra://wide/created", MERGE)?.expect(exit::OK, "")?;
    ensure!(cassandra.cql("SELECT home.street, embedding FROM created WHERE id = 1")?.starts_with("x [0.1"));
    fixture
        .copy("cassandra://wide/typed", "pg://crm/typed", "types clock=text\nverify read_back")?
        .expect(exit::OK, "")?;
    let stored = fixture
        .sql("SELECT concat_ws(' ', amount, huge, span, times, pair, home) FROM typed WHERE id = 1")?;
    let expected = r#"123456789012345678901234567890.0100 -100000000000000000000000000000 -1y2d3ns {"1": "1970-01-01 00:00:01+00"} [null, "\\xff"] {"zip": null, "street": "x"}"#;
    ensure!(stored == expected, "{stored}");
    fixture.copy("pg://crm/typed", "cassandra://wide/returned", MERGE)?.expect(exit::OK, "")?;
    ensure_equal(cassandra, "typed", "returned")
}

fn expiry_and_layout_are_reported(fixture: &Fixture, cassandra: &Cassandra) -> Result<()> {
    let copy = |to: &str| fixture.copy("cassandra://wide/sessions", to, "rows merge\nexact true");
    for table in ["sessions", "prepared"] {
        cassandra.cql(&format!(
            "CREATE TABLE {table} (a int, b int, c int, s int STATIC, n int, tags set<int>, PRIMARY KEY ((a, b), c)) \
             WITH CLUSTERING ORDER BY (c DESC) AND default_time_to_live = 9000"
        ))?;
    }
    cassandra.cql("CREATE INDEX ON sessions (n)")?;
    cassandra.cql("INSERT INTO sessions (a, b, c, n, tags) VALUES (1, 1, 1, 1, {1}) USING TTL 0")?;

    // A table that the transfer creates would lack these properties. One that was prepared has them.
    let subjects = ["partition key", "descending", "STATIC", "default TTL", "the index"];
    subjects
        .iter()
        .try_fold(copy("cassandra://wide/unprepared")?, |run, subject| run.expect(exit::REJECTED, subject))?;
    copy("cassandra://wide/prepared")?.expect(exit::OK, "")?;
    ensure_equal(cassandra, "sessions", "prepared")?;

    // TTLs are not copied, so each row with an expiring value is reported, even if that is only a set
    // element.
    cassandra.cql("INSERT INTO sessions (a, b, c, n) VALUES (2, 2, 2, 2) USING TTL 3600")?;
    copy("cassandra://wide/prepared")?.expect(exit::REJECTED, "the TTLs of 1 rows")?;
    cassandra.cql("UPDATE sessions USING TTL 3600 SET tags = tags + {2} WHERE a = 1 AND b = 1 AND c = 1")?;
    copy("pg://crm/sessions")?.expect(exit::REJECTED, "the TTLs of 2 rows").map(drop)
}

fn sets_are_equal_in_any_order_but_lists_are_not(fixture: &Fixture, cassandra: &Cassandra) -> Result<()> {
    let copy = |options: &str| fixture.copy("pg://crm/sets", "cassandra://wide/sets", options);
    fixture.sql(
        "CREATE TABLE sets (id int PRIMARY KEY, tags text[], nested jsonb);
        INSERT INTO sets VALUES (1, '{b,a}', '[[3, 10, 2], [1]]'), (2, '{}', NULL)",
    )?;
    copy(&format!("{MERGE}types tags=set<text>\ntypes nested=list<frozen<set<int>>>"))?
        .expect(exit::OK, "")?;
    cassandra.cql("UPDATE sets SET nested = [{1}, {2, 3, 10}] WHERE id = 1")?;
    copy("rows merge\nonly verify")?.expect(exit::REJECTED, "1 rows are missing").map(drop)
}

fn sparse_partitions_are_copied(fixture: &Fixture, cassandra: &Cassandra) -> Result<()> {
    cassandra.cql("CREATE TYPE point (x int)")?;
    for table in ["partial", "partial_copy"] {
        cassandra.cql(&format!(
            r#"CREATE TABLE {table} (k int, "Order" text, s text STATIC, p frozen<point>, PRIMARY KEY (k, "Order"))"#
        ))?;
    }
    // Only a static value, only an empty clustering key, and a value that predates a field of its type.
    for row in [
        "(k, s) VALUES (1, 's')",
        r#"(k, "Order") VALUES (2, '')"#,
        r#"(k, "Order", p) VALUES (3, 'a', {x: 1})"#,
    ] {
        cassandra.cql(&format!("INSERT INTO partial {row}"))?;
    }
    cassandra.cql("ALTER TYPE point ADD y int")?;
    fixture.copy("cassandra://wide/partial", "cassandra://wide/partial_copy", MERGE)?.expect(exit::OK, "")?;
    ensure_equal(cassandra, "partial", "partial_copy")
}

fn cqlsh_exports_are_read(fixture: &Fixture, cassandra: &Cassandra) -> Result<()> {
    cassandra.cqlsh(
        "COPY typed TO 'typed.csv' WITH NULL = '<null>' AND FLOATPRECISION = 9 AND DOUBLEPRECISION = 17",
    )?;
    let options = "rows merge\ncsv.escape cqlsh\ncsv.header false\ncsv.null <null>";
    fixture.copy("$DIR/typed.csv", "cassandra://wide/imported", options)?.expect(exit::OK, "")?;
    ensure_equal(cassandra, "typed", "imported")?;

    cassandra.cqlsh("COPY typed (id, b, tags, home) TO 'some.csv' WITH HEADER = true")?;
    fixture.sql("CREATE TABLE exported (id int, b bytea, tags text[], home jsonb)")?;
    fixture.copy("$DIR/some.csv", "pg://crm/exported", "csv.escape cqlsh")?.expect(exit::OK, "")?;
    let stored = fixture.sql("SELECT concat_ws(' ', b, tags, home) FROM exported WHERE id = 1")?;
    ensure!(stored == r#"\x00ff {it's,"x, y"} {"zip": null, "street": "x"}"#, "{stored}");
    Ok(())
}

fn null_clears_values_without_needless_tombstones(fixture: &Fixture, cassandra: &Cassandra) -> Result<()> {
    let merge = || fixture.copy("pg://crm/sparse", "cassandra://wide/sparse", MERGE)?.expect(exit::OK, "");
    fixture.sql("CREATE TABLE sparse (id int PRIMARY KEY, a text, b text); INSERT INTO sparse VALUES (1, 'old', NULL)")?;
    merge()?;
    fixture.sql("UPDATE sparse SET a = NULL; INSERT INTO sparse VALUES (2, NULL, NULL)")?;
    merge()?;
    // A value from the past shows only where there is no tombstone.
    cassandra.cql("UPDATE sparse USING TIMESTAMP 1 SET a = 'past', b = 'past' WHERE id IN (1, 2)")?;
    ensure!(cassandra.cql("SELECT * FROM sparse WHERE id IN (1, 2)")? == "1 None past\n2 past past");
    Ok(())
}

fn rows_and_schema_are_checked_before_any_change(fixture: &Fixture, cassandra: &Cassandra) -> Result<()> {
    let load = |table: &str, options: &str| {
        fixture.copy("$DIR/rows.csv", &format!("cassandra://wide/{table}"), options)
    };
    cassandra.cql("CREATE TABLE strict (k text, c decimal, s int STATIC, n tinyint, PRIMARY KEY (k, c))")?;
    cassandra.cql("CREATE TABLE hits (k text PRIMARY KEY, n counter)")?;

    // Only the first row is good. The other five have a duplicate key (1.00 = 1.0), a conflicting static
    // value, a `tinyint` overflow, an empty partition key, and a NULL clustering key. So a tolerance of
    // `bad_rows 4` fails at the last one, and `bad_rows 5` succeeds.
    let rows =
        ["k,c,s,n,tags", "a,1.0,1,1,[1]", "a,1.00,1,2,", "a,2,2,3,", "b,1,1,128,", "\"\",1,1,1,", "b,,1,1,"];
    fixture.workspace.write("rows.csv", rows.join("\n"))?;
    let adding = "rows merge\nnew_columns add\ntypes tags=list<int>\n";

    load("strict", "drop tags")?.expect(exit::INVALID, "use `rows.mode: merge`")?;
    load("strict", "rows merge")?.expect(exit::INVALID, "tags")?;
    load("strict", adding)?.expect(exit::REJECTED, "is a duplicate")?;
    load("strict", &format!("{adding}bad_rows 4"))?.expect(exit::REJECTED, "contains NULL")?;
    load("strict", "rows merge\nnew_columns add\ntypes tags=lst<int>")?
        .expect(exit::INVALID, "unknown type")?;
    load("hits", "rows merge\nnew_columns ignore")?.expect(exit::INVALID, "counter")?;
    load("keyless", "rows merge")?.expect(exit::INVALID, "create the table first")?;

    // The failed loads have added neither a row nor the column `tags`.
    ensure!(
        cassandra.cql("SELECT * FROM strict")?.is_empty()
            && cassandra.cql("SELECT tags FROM strict").is_err()
    );

    load("strict", &format!("{adding}bad_rows 5"))?.expect(exit::OK, "")?.expect_output("rows", 1)?;
    ensure!(cassandra.cql("SELECT * FROM strict")? == "a 1.0 1 1 [1]");

    let export =
        |query: &str| fixture.copy("cassandra://wide/strict", "$DIR/out.csv", &format!("query {query}"));
    export("SELECT k, n AS m FROM strict WHERE k = 'a'")?.expect(exit::OK, "")?;
    ensure!(fixture.workspace.read("out.csv")? == b"k,m\na,1\n");
    export("SELECT nothing FROM strict")?.expect(exit::INVALID, "Undefined column")?;
    export("TRUNCATE strict")?.expect(exit::INVALID, "starts with SELECT").map(drop)
}

fn loads_are_incremental_in_both_directions(fixture: &Fixture, cassandra: &Cassandra) -> Result<()> {
    let options = "rows merge\nnewer_by at";
    let load = |rows: u32| {
        fixture
            .copy("pg://crm/events", "cassandra://wide/events", options)?
            .expect(exit::OK, "")?
            .expect_output("rows", rows)
    };
    let read = |rows: u32| {
        fixture
            .copy("cassandra://wide/events", "pg://crm/copied", options)?
            .expect(exit::OK, "")?
            .expect_output("rows", rows)
    };
    fixture.sql(
        "CREATE TABLE events (id int PRIMARY KEY, at timestamptz(3));
        INSERT INTO events SELECT n, '2020-01-01Z'::timestamptz + n * interval '1 day' FROM generate_series(1, 20) n",
    )?;
    load(20)?;
    read(20)?;
    fixture.sql("INSERT INTO events VALUES (21, '2020-03-01Z')")?;

    // Two rows: the new one, and the previously newest, because the lower bound is inclusive.
    load(2)?;
    read(2)?;
    fixture.ensure_equal("events", "copied")?;

    // An emptied destination is loaded in full again.
    cassandra.cql("TRUNCATE events")?;
    load(21).map(drop)
}

fn stream_deletes_rows_and_advances_only_when_verified(
    fixture: &Fixture,
    cassandra: &Cassandra,
) -> Result<()> {
    let options = format!("{MERGE}changes true\nrename _id=id");
    let copy = || fixture.copy("mongodb://docs/a", "cassandra://wide/followed", &options);
    fixture.python("db.a.insert_many([{'_id': n, 'n': n} for n in (1, 2)])")?;
    copy()?.expect(exit::OK, "")?;
    fixture.python("db.a.delete_one({'_id': 1})")?;
    copy()?.expect(exit::OK, "1 deleted")?;
    ensure!(cassandra.cql("SELECT * FROM followed")? == "2 2");
    // An empty table keeps its position.
    fixture.python("db.a.delete_one({'_id': 2})")?;
    copy()?.expect(exit::OK, "1 deleted")?;
    copy()?.expect(exit::REJECTED, "is empty, but")?;

    // A value with a timestamp in the far future wins over the transfer's write, so verification fails. It
    // must fail again, which proves that the stream's position has not advanced.
    cassandra.cql("UPDATE followed USING TIMESTAMP 9000000000000000 SET n = 0 WHERE id = 3")?;
    fixture.python("db.a.insert_one({'_id': 3, 'n': 3})")?;
    copy()?.expect(exit::REJECTED, "1 rows are missing")?;
    copy()?.expect(exit::REJECTED, "1 rows are missing").map(drop)
}

fn killed_loads_leave_nothing_missing_or_duplicated(fixture: &Fixture, cassandra: &Cassandra) -> Result<()> {
    const ROWS: u32 = 1500;
    cassandra.cql("CREATE TABLE killed (id int PRIMARY KEY, version int)")?;
    fixture.sql(&format!(
        "CREATE TABLE killed AS SELECT n AS id, 0 AS version FROM generate_series(1, {ROWS}) n"
    ))?;
    let spec = "from pg://crm/killed\nto cassandra://wide/killed\nrows merge\nnewer_by version\n";

    // Each round changes all rows, and kills the load and its connectors once the first row has arrived. The
    // final load must still bring every row to the last version, 20.
    for version in 1..=20 {
        fixture.sql(&format!("UPDATE killed SET version = {version}"))?;
        let mut child = fixture.workspace.command(spec)?.stderr(Stdio::null()).spawn()?;
        let started = wait_for("the first row", || {
            (cassandra.cql("SELECT version FROM killed WHERE id = 1").ok()? == version.to_string())
                .then_some(())
        });
        let children = fs::read_dir(format!("/proc/{}/task", child.id()))?.flatten();
        let connectors: String =
            children.filter_map(|task| fs::read_to_string(task.path().join("children")).ok()).collect();
        fixture.workspace.sh(&format!("kill -KILL {} {connectors} || true", child.id()))?;
        child.wait()?;
        started?;
    }
    fixture.workspace.run(spec)?.expect(exit::OK, "")?;
    ensure!(cassandra.cql("SELECT count(*), min(version) FROM killed")? == format!("{ROWS} 20"));
    Ok(())
}

fn connections_are_checked(fixture: &Fixture, cassandra: &Cassandra) -> Result<()> {
    let test = |text: String| {
        fixture.workspace.connect("other", &text)?;
        let run = fixture.workspace.test_connection("other")?;
        anyhow::Ok(if run.code == exit::OK { "works".to_owned() } else { run.stderr })
    };
    let good = cassandra.connection();
    let ca = cassandra.ca.setting();
    for (text, expected) in [
        (good.to_owned(), "works"),
        (good.replace(&ca, "tls=require\n"), "works"),
        (good.replace("/shop", "/shop?datacenter=datacenter1"), "works"),
        (good.replace("/shop", "/shop?datacenter=moon"), "one of: datacenter1"),
        (good.replace("/shop", "/nothing"), "keyspace `nothing` does not exist"),
        (good.replace("\n\ncassandra", "\n\nwrong"), "user and password"),
        (good.replace(&ca, &PrivateCa::new()?.setting()), "set the connection's `ca`"),
        (good.replace("\n\n", "\nclient_cert=\n\n"), "`client_cert`"),
    ] {
        let result = test(text)?;
        ensure!(result.contains(expected), "expected `{expected}`: {result}");
    }
    Ok(())
}
