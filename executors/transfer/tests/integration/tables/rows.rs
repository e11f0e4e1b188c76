//! Every row and column that is read is written, rejected or reported.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL. `reader` is `a` as an unprivileged role. `servers.expect(connection, query, rows)` checks a result,
//! with `;` between rows and `|` between values.

use anyhow::{Result, ensure};

use super::{Case, Servers, run_cases};
use crate::support::exit;

pub(super) const CASES: &[Case] = &[
    generated_columns_are_copied_unless_the_destination_computes_them,
    row_security_needs_consent,
    inherited_rows_stay_in_their_table,
    keys_that_collide_are_named,
    included_columns_are_not_part_of_the_key,
    sequences_continue_after_the_copied_rows,
    triggers_cannot_drop_or_keep_rows_unnoticed,
    empty_source_does_not_empty_a_table,
    column_privileges_do_not_hide_columns,
    replace_cannot_reach_other_tables,
    hidden_files_are_skipped,
    long_names_are_not_truncated,
    id_is_the_key_of_a_new_table,
    missing_table_gets_types_that_hold_the_values_of_files,
];

#[test]
fn rows_are_neither_hidden_nor_collapsed() -> Result<()> {
    run_cases(CASES)
}

fn id_is_the_key_of_a_new_table(servers: &Servers) -> Result<()> {
    for (connection, to) in [("b", "pg://b"), ("shop", "mysql://shop")] {
        let route = format!("keyed.csv -> {to}/keyed");
        for n in [1, 2] {
            servers.write("keyed.csv", &format!("region,number,n\neu,1,{n}\nus,1,0\n"))?;
            servers.copy(&route, "rows merge; id region, number", exit::OK, "2 rows")?;
        }
        servers.expect(connection, "SELECT n FROM keyed ORDER BY region", "2;0")?;
        servers.copy(&route, "rows merge; id region", exit::INVALID, "has the key `region,number`")?;
        servers.copy(&route, "id nothing", exit::INVALID, "no such column")?;
    }
    Ok(())
}

fn long_names_are_not_truncated(servers: &Servers) -> Result<()> {
    // These 32 characters take 64 bytes, one more than PostgreSQL allows in a name.
    let name = "é".repeat(32);
    servers.write("long.csv", &format!("{name}\n1\n"))?;
    servers.copy(
        "long.csv -> pg://b/long",
        &format!("rename {name}={name}s"),
        exit::INVALID,
        "allows 63 bytes",
    )?;
    servers.copy(
        &format!("long.csv -> pg://b/{name}"),
        &format!("rename {name}=n"),
        exit::INVALID,
        "allows 63 bytes",
    )?;
    servers
        .copy("long.csv -> pg://b/long", &format!("rename {name}={}", "n".repeat(63)), exit::OK, "1 rows")
        .map(drop)
}

fn column_privileges_do_not_hide_columns(servers: &Servers) -> Result<()> {
    let create = "CREATE TABLE part_granted (id int, pay int); INSERT INTO part_granted VALUES (1, 2)";
    servers.sql("a", &format!("{create}; GRANT SELECT (id) ON part_granted TO reader"))?;
    servers.sql(
        "shop",
        &format!("{create}; CREATE USER clerk IDENTIFIED BY 'x'; GRANT SELECT (id) ON part_granted TO clerk"),
    )?;
    let endpoint = format!("127.0.0.1:{}/shop", servers.0.mariadb.port);
    servers
        .write("order/clerk.connection", &format!("kind=mysql\nendpoint={endpoint}\naccount=clerk\n\nx\n"))?;
    for (url, error) in [("pg://reader", "permission denied"), ("mysql://clerk", "cannot read all columns")] {
        let route = format!("{url}/part_granted -> pg://b/granted");
        servers.copy(&route, "new_columns ignore", exit::ACCESS_DENIED, error)?;
        servers.copy(&route, "query SELECT id FROM part_granted", exit::OK, "1 rows")?;
    }
    Ok(())
}

fn replace_cannot_reach_other_tables(servers: &Servers) -> Result<()> {
    servers.sql(
        "b",
        "CREATE TABLE whole (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE piece PARTITION OF whole DEFAULT; \
         CREATE TABLE child (id int REFERENCES piece ON DELETE CASCADE); CREATE VIEW front AS TABLE piece; \
         INSERT INTO whole VALUES (1); INSERT INTO child VALUES (1)",
    )?;
    servers.sql(
        "shop",
        "CREATE TABLE child ENGINE MyISAM SELECT 1 AS id; CREATE VIEW front AS SELECT id FROM child",
    )?;
    for (connection, to, error) in [
        ("b", "pg://b/whole", "rows in child"),
        ("b", "pg://b/front", "is a view"),
        ("shop", "mysql://shop/front", "is a view"),
    ] {
        servers.copy(&format!("pg://a -> {to}"), "query SELECT 2 AS id", exit::REJECTED, error)?;
        servers.expect(connection, "SELECT id FROM child", "1")?;
    }
    Ok(())
}

fn missing_table_gets_types_that_hold_the_values_of_files(servers: &Servers) -> Result<()> {
    // Only the last row, after a full batch of 5,000, shows the types that `zip`, `price` and `at` need.
    let late = "9,x,0.125,2026-01-31 02:00:00+01,true\n";
    servers.write("typed.csv", &format!("n,zip,price,at,ok\n{}{late}", "1,5,2,,false\n".repeat(5_000)))?;
    servers.write(
        "typed.ndjson",
        "{\"n\": 1, \"s\": \"1\", \"mixed\": 1}\n{\"n\": 1e-05, \"mixed\": \"1\"}\n",
    )?;

    let columns = "n integer, zip text, price number, at timestamp, ok boolean";
    servers.copy("typed.csv -> pg://b/from_csv", "only plan", exit::OK, columns)?;
    for to in ["pg://b", "mysql://shop"] {
        servers.copy(
            &format!("typed.csv -> {to}/from_csv"),
            "rename n=m; verify read_back",
            exit::OK,
            "5001 rows",
        )?;
        servers.copy(&format!("typed.ndjson -> {to}/from_json"), "verify read_back", exit::OK, "2 rows")?;
    }

    let types = "SELECT udt_name FROM information_schema.columns WHERE table_name LIKE 'from\\_%' \
                 ORDER BY table_name, ordinal_position";
    servers.expect("b", types, "int8;text;numeric;timestamptz;bool;numeric;text;jsonb")?;

    let exported =
        r#"{"_id": {"$oid": "00ff"}, "at": {"$date": "2026-01-31T02:00:00Z"}, "n": {"$numberLong": "7"}}"#;
    servers.write("mongoexport.json", exported)?;
    servers.copy("mongoexport.json -> pg://b/exported", "verify read_back", exit::OK, "1 rows")?;
    servers.expect("b", "SELECT _id, at, n + 1 FROM exported", "00ff|2026-01-31 02:00:00+00|8")?;
    servers.expect("b", "TABLE from_json", "1|1|1;0.00001|NULL|\"1\"")
}

fn hidden_files_are_skipped(servers: &Servers) -> Result<()> {
    // Each file holds its index in this list. A name that starts with `_` or `.` is hidden, unless it is a
    // partition such as `_day=1`, or the transfer names it explicitly.
    for (id, name) in
        ["part-0.csv", "_day=1/part-0.csv", "_temporary/0/part-0.csv", "_c.csv", ".d.csv"].iter().enumerate()
    {
        servers.write(&format!("_spark/{name}"), &format!("id\n{id}\n"))?;
    }
    for (from, include, skipped, ids) in [
        ("_spark/", "", 3, "0;1"),
        ("_spark", "include *.csv", 3, "0;1"),
        ("_spark/", "include _temporary/", 0, "2"),
        ("_spark/_c.csv", "", 0, "3"),
    ] {
        let run = servers.copy(
            &format!("{from} -> pg://b/spark"),
            &format!("types id=int; {include}"),
            exit::OK,
            "complete",
        )?;
        run.expect_output("skipped", skipped)?;
        servers.expect("b", "SELECT id FROM spark ORDER BY id", ids)?;
    }
    Ok(())
}

fn generated_columns_are_copied_unless_the_destination_computes_them(servers: &Servers) -> Result<()> {
    let create = "CREATE TABLE o (id int PRIMARY KEY, qty int, price numeric(8,2), \
                  total numeric(10,2) GENERATED ALWAYS AS (qty * price) STORED)";
    servers.sql("a", &format!("{create}; INSERT INTO o VALUES (1, 2, 3.50)"))?;

    servers.copy("pg://a/o -> o.csv", "", exit::OK, "complete")?;
    ensure!(servers.read("o.csv")? == "id,qty,price,total\n1,2,3.50,7.00\n");

    for (connection, to) in [("b", "pg://b/o"), ("shop", "mysql://shop/o")] {
        servers.sql(connection, create)?;
        servers.copy(
            &format!("pg://a/o -> {to}"),
            "verify read_back; exact true",
            exit::OK,
            "and read back",
        )?;
        servers.copy(&format!("o.csv -> {to}"), "rows merge", exit::OK, "the destination computes it")?;

        servers.copy(&format!("{to} -> {to}_plain"), "", exit::OK, "1 rows")?;
        servers.expect(connection, "SELECT o.total, p.total FROM o, o_plain p", "7.00|7.00")?;

        servers.sql(connection, "UPDATE o_plain SET total = NULL")?;
        servers.copy(&format!("{to} -> {to}_plain"), "only verify", exit::REJECTED, "does not match")?;
    }
    Ok(())
}

fn row_security_needs_consent(servers: &Servers) -> Result<()> {
    let route = "pg://reader/r -> pg://b/r";
    servers.sql("a", "CREATE TABLE r AS SELECT generate_series(1, 10) AS id; GRANT SELECT ON r TO reader")?;
    servers.copy(route, "", exit::OK, "10 rows")?;
    servers.sql("a", "ALTER TABLE r ENABLE ROW LEVEL SECURITY; CREATE POLICY few ON r USING (id < 3)")?;
    servers.copy(route, "verify read_back", exit::ACCESS_DENIED, "`row_security`")?;
    servers.copy("pg://reader -> r.csv", "query SELECT id FROM r", exit::ACCESS_DENIED, "`row_security`")?;
    servers.expect("b", "SELECT count(*) FROM r", "10")?;
    servers.copy(route, "row_security true", exit::OK, "2 rows")?;
    servers.expect("b", "SELECT count(*) FROM r", "2")
}

fn inherited_rows_stay_in_their_table(servers: &Servers) -> Result<()> {
    let create = "CREATE TABLE par (id int); CREATE TABLE kid () INHERITS (par); \
                  CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE part PARTITION OF parted DEFAULT";
    servers.sql(
        "a",
        &format!(
            "{create}; INSERT INTO par VALUES (1); INSERT INTO kid VALUES (2); INSERT INTO parted VALUES (3)"
        ),
    )?;
    servers.sql("b", &format!("{create}; INSERT INTO parted VALUES (4)"))?;
    for table in ["kid", "parted"] {
        servers.copy(&format!("pg://a/{table} -> pg://b/{table}"), "verify read_back", exit::OK, "1 rows")?;
    }
    servers.copy("pg://a/par -> pg://b/par", "", exit::REJECTED, "copy the whole schema")?;
    servers.copy("pg://a/public.* -> pg://b/public.*", "include par; include kid", exit::OK, "2 rows")?;
    servers.copy("pg://a/parted -> pg://b/parted", "rows merge", exit::OK, "1 rows")?;
    servers.expect(
        "b",
        "SELECT tableoid::regclass, id FROM par UNION SELECT tableoid::regclass, id FROM parted ORDER BY 2",
        "par|1;kid|2;part|3",
    )
}

/// Two keys differ only in case, which the destinations ignore. Neither row may overwrite the other.
fn keys_that_collide_are_named(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE k (code varchar(20) PRIMARY KEY, n int); INSERT INTO k VALUES ('aB3x', 1), ('Ab3X', 2)",
    )?;
    servers.sql("shop", "CREATE TABLE k (code varchar(20) PRIMARY KEY, n int) COLLATE utf8mb4_general_ci")?;
    servers.sql("b", "CREATE EXTENSION citext; CREATE TABLE k (code citext PRIMARY KEY, n int)")?;

    servers.copy("pg://a/k -> mysql://shop/k", "", exit::REJECTED, "the keys `Ab3X` and `aB3x` collide")?;
    for (connection, to) in [("b", "pg://b/k"), ("shop", "mysql://shop/k")] {
        let route = format!("pg://a/k -> {to}");
        let row = |n| format!("rows merge; query SELECT * FROM k WHERE n = {n}");

        servers.copy(&route, "rows merge", exit::REJECTED, "the keys `Ab3X` and `aB3x` collide")?;
        servers.copy(&route, &row(1), exit::OK, "1 rows")?;
        servers.copy(&route, &row(2), exit::REJECTED, "the keys `Ab3X` and `aB3x` collide")?;

        servers.write("twice.csv", "code,n\nz,1\nz,2\n")?;
        servers.copy(
            &format!("twice.csv -> {to}"),
            "rows merge",
            exit::REJECTED,
            "the key `z` is a duplicate",
        )?;
        servers.copy(&format!("twice.csv -> {to}"), "rows merge; bad_rows 1", exit::OK, "1 skipped")?;
        servers.expect(connection, "SELECT * FROM k ORDER BY code", "aB3x|1;z|1")?;
    }

    // A table that the transfer creates itself tells the two keys apart.
    servers.copy("pg://a/k -> mysql://shop/created", "rows merge", exit::OK, "2 rows")?;
    servers.expect("shop", "SELECT count(*) FROM created", "2")
}

fn included_columns_are_not_part_of_the_key(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE inc (id int, x int, PRIMARY KEY (id) INCLUDE (x)); INSERT INTO inc VALUES (1, 1)",
    )?;
    servers.copy("pg://a/inc -> pg://b/inc", "", exit::OK, "1 rows")?;
    servers.sql("a", "UPDATE inc SET x = 2")?;
    servers.copy("pg://a/inc -> pg://b/inc", "rows merge", exit::OK, "1 rows")?;
    servers.expect("b", "TABLE inc", "1|2")
}

fn sequences_continue_after_the_copied_rows(servers: &Servers) -> Result<()> {
    for (id, rows) in [("serial", "replace"), ("int GENERATED ALWAYS AS IDENTITY", "merge")] {
        let create = format!("DROP TABLE IF EXISTS u; CREATE TABLE u (id {id} PRIMARY KEY, n text)");
        servers.sql("a", &format!("{create}; INSERT INTO u (n) VALUES ('a'), ('b')"))?;
        servers.sql("b", &create)?;
        for _run in 0..2 {
            servers.copy("pg://a/u -> pg://b/u", &format!("rows {rows}"), exit::OK, "2 rows")?;
        }
        servers.expect("b", "INSERT INTO u (n) VALUES ('c') RETURNING id", "3")?;
    }
    Ok(())
}

fn triggers_cannot_drop_or_keep_rows_unnoticed(servers: &Servers) -> Result<()> {
    servers.sql(
        "b",
        "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (9); \
         CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'; \
         CREATE TRIGGER even BEFORE INSERT ON t FOR EACH ROW WHEN (NEW.id = 2) EXECUTE FUNCTION skip()",
    )?;
    let route = "pg://a -> pg://b/t";
    let query = "query SELECT generate_series(1, 3) AS id";
    for option in ["rows replace", "rows merge", "bad_rows 1"] {
        servers.copy(route, &format!("{query}; {option}"), exit::REJECTED, "stored 2 of 3 rows")?;
    }
    servers.sql(
        "b",
        "DROP TRIGGER even ON t; CREATE TRIGGER keep BEFORE DELETE ON t FOR EACH ROW EXECUTE FUNCTION skip()",
    )?;
    servers.copy(route, query, exit::REJECTED, "kept some of them")?;
    servers.expect("b", "TABLE t", "9")
}

fn empty_source_does_not_empty_a_table(servers: &Servers) -> Result<()> {
    servers.sql("a", "CREATE TABLE e (id int)")?;
    for (name, content) in [("zero.csv", ""), ("header.csv", "id\n"), ("invalid.csv", "id\nx\n")] {
        servers.write(name, content)?;
    }
    for (connection, to) in [("b", "pg://b/e"), ("shop", "mysql://shop/e")] {
        servers.sql(connection, "CREATE TABLE e (id int); INSERT INTO e VALUES (1)")?;
        for (from, options) in
            [("pg://a/e", ""), ("zero.csv", ""), ("header.csv", ""), ("invalid.csv", "bad_rows 1")]
        {
            servers.copy(&format!("{from} -> {to}"), options, exit::REJECTED, "`allow_empty`")?;
        }
        servers.copy(&format!("pg://a/e -> {to}"), "rows append", exit::OK, "0 rows")?;
        servers.expect(connection, "SELECT * FROM e", "1")?;
        servers.copy(&format!("zero.csv -> {to}"), "allow_empty true", exit::OK, "0 rows")?;
        servers.expect(connection, "SELECT * FROM e", "")?;
    }
    Ok(())
}
