//! Transfers between databases. `BERTH_TEST_POSTGRES` is PostgreSQL's bin directory, and `BERTH_TEST_MARIADB`
//! the MariaDB server binary. `BERTH_TEST_AZURITE` is Azurite's blob service, with `azurite-table` in the
//! same directory.
//!
//! `databases.copy(spec, code, text)` runs a transfer, and checks its exit code and that stderr contains
//! `text`. `databases.pg` and `databases.maria` run SQL on `pg://crm` and `mysql://shop`, and return one
//! value.

use std::fs;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::support::{exit, wait_for};
use servers::Databases;

mod aztable;
pub(crate) mod servers;
mod sql;
mod tls;

/// The rows in each fixture: 12,000 ordinary ones, one of edge cases, and one of NULLs.
const ROWS: &str = "12002";

/// SQL that creates a test table with many ordinary rows, one row of edge-case values, and one row of NULLs.
const POSTGRES_FIXTURE: &str = r#"
CREATE TABLE wide (id bigint PRIMARY KEY, small smallint, price numeric(38,10), ratio double precision, short real, "full name" text,
    code varchar(20), raw bytea, born date, at time, made timestamp, seen timestamptz NOT NULL, ok boolean, doc jsonb, ref uuid);
INSERT INTO wide SELECT n, n % 100, n * -1.5, n / 7.0, n / 7.0, 'name ' || n, n, int4send(n), '2026-01-31',
    '23:59:59.999999', now(), now(), n % 2 = 0, '{}', gen_random_uuid() FROM generate_series(1, 12000) n;
INSERT INTO wide VALUES (-9223372036854775808, -32768, -9999999999999999999999999999.0123456789, 1.7976931348623157e308, 1.1754944e-38,
    E'it''s "quoted", \\ and \\N\n\r\n\t😀 é', '', '\x00ff0a5c2700', '1000-01-01', '00:00:00.000001', '9999-12-31 23:59:59.999999',
    '2038-01-19 03:14:07.999999+00', false, '{"a": ["\\ \" 😀", 1.50, null]}', '00000000-0000-0000-0000-0000000000ff');
INSERT INTO wide (id, seen) VALUES (0, '1970-01-01 02:00:01+02');"#;

const MARIADB_FIXTURE: &str = r#"
CREATE TABLE wide (id bigint unsigned, part varchar(10), tiny tinyint, yes tinyint(1), flags bit(9), price decimal(40,10), ratio double,
    short float, name mediumtext, code char(5), kind enum('a','b c'), raw varbinary(20), picture blob, born date, at time(3),
    made datetime(6), seen timestamp(3) NOT NULL DEFAULT '2020-01-01', doc json, ref uuid, y year, total int AS (tiny + 1),
    PRIMARY KEY (part, id)) DEFAULT CHARSET latin1;
ALTER TABLE wide MODIFY name mediumtext CHARACTER SET utf8mb4;
INSERT INTO wide (id, part, tiny, price, name) SELECT seq, 'x', seq % 100, -seq / 8, repeat('é', seq % 50) FROM seq_1_to_12000;
INSERT INTO wide VALUES (18446744073709551615, 'é', -128, 1, b'100000001', -999999999999999999999999999999.0123456789, -0.1, 3.402823e38,
    'it''s "quoted", \\ and \\N\n\r\n\t😀', '', 'b c', X'00ff0a5c2700', X'', '1000-01-01', '23:59:59.999', '9999-12-31 23:59:59.999999',
    '2038-01-19 03:14:07.999', '{"a": ["\\\\ 😀", 1.50, null]}', '00000000-0000-0000-0000-0000000000ff', 1999, DEFAULT);
INSERT INTO wide (id, part) VALUES (0, '');"#;

#[test]
fn round_trips_common_types_between_databases() -> Result<()> {
    let Some(databases) = Databases::start()? else { return Ok(()) };
    let complete = format!("complete: {ROWS} rows");

    // From PostgreSQL to MariaDB and back, both the values and the column types survive.
    databases.pg(POSTGRES_FIXTURE)?;
    databases.copy("from pg://crm/wide\nto mysql://shop/from_pg\n", exit::OK, &complete)?;
    databases.copy("from mysql://shop/from_pg\nto pg://crm/back\n", exit::OK, &complete)?;
    let lost = databases.pg(
        "SELECT coalesce(string_agg(x::text, E'\n'), '') FROM (TABLE wide EXCEPT TABLE back LIMIT 3) x",
    )?;
    ensure!(
        lost.is_empty(),
        "{lost}\n{}",
        databases.pg("SELECT string_agg(x::text, E'\n') FROM (TABLE back ORDER BY id LIMIT 2) x")?
    );
    let types = |table: &str| {
        databases.pg(&format!("SELECT string_agg(attname || ' ' || format_type(atttypid, atttypmod) || attnotnull, ', ' ORDER BY attnum) FROM pg_attribute WHERE attrelid = '{table}'::regclass AND attnum > 0"))
    };
    ensure!(types("wide")? == types("back")?, "{}", types("back")?);

    // The other way round (`back`), and within MariaDB (`same`).
    databases.maria(MARIADB_FIXTURE)?;
    databases.copy("from mysql://shop/wide\nto pg://crm/from_maria\n", exit::OK, &complete)?;
    databases.maria("CREATE TABLE back LIKE wide")?;
    databases.copy("from pg://crm/from_maria\nto mysql://shop/back\n", exit::OK, &complete)?;
    databases.copy("from mysql://shop/wide\nto mysql://shop/shop.same\n", exit::OK, &complete)?;

    // The table that the copy created has the same column definitions as the original.
    let columns = "SELECT group_concat(column_name, ' ', column_type, ' ', ifnull(collation_name, ''), is_nullable, column_key ORDER BY ordinal_position) \
                   FROM information_schema.columns WHERE table_schema = 'shop' AND table_name = ";
    ensure!(databases.maria(&format!("{columns}'wide'"))? == databases.maria(&format!("{columns}'same'"))?);

    // `<=>` treats two NULLs as equal, so the join counts the rows that match in every column.
    let names = databases.maria("SELECT group_concat('a.', column_name, ' <=> b.', column_name SEPARATOR ' AND ') FROM information_schema.columns WHERE table_schema = 'shop' AND table_name = 'same'")?;
    for other in ["back", "same"] {
        let same = databases.maria(&format!("SELECT count(*) FROM wide a JOIN {other} b ON {names}"))?;
        ensure!(same == ROWS, "{other}: {same}");
    }

    databases.copy("from pg://crm/wide\nto mysql://shop/from_pg\nonly verify\n", exit::OK, "verified")?;
    databases.copy("from mysql://shop/from_pg\nto pg://crm/back\nonly verify\n", exit::OK, "verified")
}

#[test]
fn verify_detects_changed_value_in_masked_table() -> Result<()> {
    let Some(databases) = Databases::start()? else { return Ok(()) };
    databases.pg("CREATE TABLE people (id int, mail text, age int); INSERT INTO people VALUES (1, 'a@b', 30), (2, NULL, 40)")?;
    let spec = "from pg://crm/people\nto pg://crm/masked\nmask mail\nmask_key key\n";
    fs::create_dir(databases.home.path().join("order"))?;
    fs::write(databases.home.path().join("order/mask_key"), "secret")?;
    let verify_spec = format!("{spec}only verify\n");
    databases.copy(&format!("{spec}verify read_back\n"), exit::OK, "and read back")?;
    databases.copy(&verify_spec, exit::OK, "verified: 2 rows")?;
    databases.pg("UPDATE masked SET age = 31 WHERE id = 1")?;
    databases.copy(&verify_spec, exit::REJECTED, "does not match the copied rows")
}

#[test]
fn imports_are_atomic() -> Result<()> {
    let Some(databases) = Databases::start()? else { return Ok(()) };
    databases
        .maria("CREATE TABLE orders (id int PRIMARY KEY, name varchar(10) UNIQUE, at datetime, extra int)")?;

    // Each row is shown as its ID, its name or `-`, and its `extra`: `5-7` is (5, NULL, 7).
    let all = || {
        databases
            .maria("SELECT group_concat(id, ifnull(name, '-'), ifnull(extra, '') ORDER BY id) FROM orders")
    };
    let expect_rows = |expected: &str| -> Result<()> {
        let found = all()?;
        ensure!(found == expected, "expected {expected}, got {found}");
        Ok(())
    };
    let file = databases.home.path().join("rows.csv");
    let load = |rows: &str, more: &str, code: i32, expected: &str| -> Result<()> {
        fs::write(&file, rows)?;
        let spec = format!("from {}\nto mysql://shop/orders\n{more}", file.display());
        databases.copy(&spec, code, expected)
    };
    load("id,name\n1,a\n2,b\n", "", exit::OK, "complete: 2 rows")?;
    // A failed `replace` import leaves the table unchanged and reports the offending row.
    load("id,name\n3,c\n4,12345678901\n", "", exit::REJECTED, "(rows.csv, line 3)")?;
    load("id,name\n3,c\n4.5,d\n", "", exit::REJECTED, "`4.5` would lose digits")?;
    load("id,nam\n3,c\n", "", exit::INVALID, "no column `nam`")?;
    expect_rows("1a,2b")?;

    // Three rows are bad: a long name, a repeated ID, and an ID that is no number. `bad-rows.csv` lists them
    // below a header.
    load(
        "id,name\n3,c\n4,12345678901\n3,d\nx,e\n5,\n",
        "bad_rows 3\n",
        exit::OK,
        "complete: 2 rows written",
    )?;
    expect_rows("3c,5-")?;
    let bad = fs::read_to_string(databases.home.path().join("bad-rows.csv"))?;
    ensure!(bad.lines().count() == 4 && bad.contains("`12345678901` is too long"), "{bad}");
    load("id,name\n6,x\n7,12345678901\n8,12345678901\n", "bad_rows 1\n", exit::REJECTED, "more than 1 rows")?;

    // Two attempts of the same run append only once.
    fs::write(&file, "id,name\n9,i\n")?;
    let spec = format!("from {}\nto mysql://shop/orders\nrows append\n", file.display());
    for expected in ["complete: 1 rows", "this run already appended its rows"] {
        let output = databases.command(&spec)?.env("BERTH_RUN_ID", "run-1").output()?;
        ensure!(
            output.status.success() && String::from_utf8_lossy(&output.stderr).contains(expected),
            "{output:?}"
        );
    }
    expect_rows("3c,5-,9i")?;

    // A merge updates matching rows and preserves omitted columns. Other unique columns do not act as keys.
    databases.maria("UPDATE orders SET extra = 7, at = '2026-01-31 10:00:00'")?;
    load("id,name\n3,z\n10,k\n", "rows merge\n", exit::OK, "complete: 2 rows")?;
    expect_rows("3z7,5-7,9i7,10k")?;
    load("id,name\n11,z\n", "rows merge\n", exit::REJECTED, "Duplicate entry")?;
    databases.copy(
        "from pg://crm\nto mysql://shop/orders\nquery SELECT amont FROM pg_class\n",
        exit::INVALID,
        "column \"amont\" does not exist",
    )?;

    // The first incremental load reads all rows, whatever times the destination has. The second reads only
    // the newest row again.
    databases.pg("CREATE TABLE orders (id int, name text, at timestamp); \
                  INSERT INTO orders VALUES (3, 'old', '2026-01-31 09:49:59'), (5, 'late', '2026-01-31 09:50:00'), (12, 'new', '2026-02-01')")?;
    let newer = "from pg://crm/orders\nto mysql://shop/orders\nrows merge\nnewer_by at\n";
    databases.copy(newer, exit::OK, "complete: 3 rows")?;
    databases.copy(newer, exit::OK, "complete: 1 rows")?;
    expect_rows("3old7,5late7,9i7,10k,12new")?;
    databases.pg("CREATE TABLE back (id int PRIMARY KEY, name text, at timestamp); INSERT INTO back VALUES (1, 'x', '2026-02-01 00:10')")?;
    let newer = "from mysql://shop/orders\nto pg://crm/back\ndrop extra\nrows merge\nnewer_by at\n";
    databases.copy(newer, exit::OK, "complete: 5 rows")?;
    // Rows with a NULL timestamp are always copied.
    databases.copy(newer, exit::OK, "complete: 2 rows")?;

    // A query can be the source. `late17` is the name, a count of 1 and a sum of 7.
    let query = "from mysql://shop\nto pg://crm/counted\nquery SELECT name, count(*) AS n, sum(extra) AS s FROM orders WHERE id < 6 GROUP BY name;\n";
    databases.copy(query, exit::OK, "complete: 2 rows")?;
    ensure!(
        databases.pg("SELECT string_agg(name || n || s, ',' ORDER BY name) FROM counted")? == "late17,old17"
    );

    for (from, to) in [("pg://crm", "mysql://shop"), ("mysql://shop", "pg://crm")] {
        for end in [" -- a final comment", "; -- it's done", " ;; /* ; */ ;\t"] {
            let commented =
                format!("from {from}\nto {to}/commented\nquery SELECT '; -- ' AS n ORDER BY 1{end}\n");
            databases.copy(&commented, exit::OK, "complete: 1 row")?;
        }
    }

    ensure!(databases.pg("TABLE commented")? == "; -- ");
    databases.copy(
        "from pg://crm\nto mysql://shop/commented\nquery SELECT $x$'; --$x$ AS n; -- $x$\n",
        exit::OK,
        "",
    )?;
    ensure!(databases.maria("SELECT n FROM commented")? == "'; --");

    // A replacement is refused if it would cascade to another table, or could not be rolled back.
    databases.maria("CREATE TABLE details (id int REFERENCES orders (id) ON DELETE CASCADE)")?;
    load("id,name\n1,a\n", "", exit::REJECTED, "would delete or modify rows in shop.details")?;
    databases.maria("DROP TABLE details; CREATE TABLE plain (id int, name text) ENGINE = MyISAM")?;
    databases.copy(
        &format!("from {}\nto mysql://shop/plain\n", file.display()),
        exit::REJECTED,
        "MyISAM does not support transactions",
    )
}

#[test]
fn killed_transfer_leaves_old_rows() -> Result<()> {
    let Some(databases) = Databases::start()? else { return Ok(()) };
    databases.maria("CREATE TABLE numbers (n bigint); INSERT INTO numbers VALUES (-1)")?;
    let spec = "from pg://crm\nto mysql://shop/numbers\nquery SELECT generate_series(1, 1000000000) AS n\n";
    let mut copy = databases.command(spec)?.spawn()?;
    let started = wait_for("the first rows", || {
        let changed = databases.maria("SELECT max(trx_rows_modified) FROM information_schema.innodb_trx");
        changed.ok()?.parse::<u64>().ok().filter(|count| *count > 20_000)
    });
    copy.kill()?;
    copy.wait()?;
    started?;
    wait_for("the old row", || (databases.maria("SELECT sum(n) FROM numbers").ok()? == "-1").then_some(()))?;
    Ok(())
}

#[test]
fn stopped_transfer_does_not_drain_source() -> Result<()> {
    let Some(databases) = Databases::start()? else { return Ok(()) };
    databases.pg("CREATE TABLE numbers (n bigint)")?;

    let spec = "from mysql://shop\nto pg://crm/numbers\nquery SELECT seq AS n FROM seq_1_to_1000000000\n";
    let mut copy = databases.command(spec)?.spawn()?;
    let started = wait_for("the first rows", || {
        let processed = databases.pg("SELECT sum(tuples_processed) FROM pg_stat_progress_copy");
        processed.ok()?.parse::<u64>().ok().filter(|count| *count > 0)
    });

    // The results of both waits are checked after the kill, so that a timeout leaves no process behind.
    kill(Pid::from_raw(copy.id().try_into()?), Signal::SIGTERM)?;
    let status = wait_for("the transfer to exit", || copy.try_wait().ok()?);
    copy.kill()?;

    started?;
    ensure!(status?.code() == Some(exit::STOPPED));
    ensure!(databases.pg("SELECT count(*) FROM numbers")? == "0");
    Ok(())
}
