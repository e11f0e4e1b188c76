//! `newer_by` never loses a row for good.
//!
//! With `newer_by COLUMN`, a load stores the highest value that it has read, the watermark. The next load
//! starts at the watermark minus the `lookback`, inclusive, so it reads the newest row again. Rows with NULL
//! or a future time are read every time. If a checksum shows that a row was missed, the
//! load reads all rows. The expected numbers of rows tell these cases apart.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL. `servers.expect(connection, query, rows)` checks a result, with `;` between rows and `|` between
//! values.

use anyhow::{Result, ensure};

use super::{Case, Servers, run_cases, settings};
use crate::support::exit;

const INCREMENTAL: &str = "rows merge; newer_by at";

pub(super) const CASES: &[Case] = &[
    future_row_does_not_stop_the_load,
    late_rows_are_found,
    each_source_has_its_own_watermark,
    rolled_back_edit_causes_a_full_load,
    changes_on_either_side_cause_a_full_load,
    rejected_rows_are_reported_until_they_are_stored,
    wider_column_causes_a_full_load,
    bad_numbers_cost_one_full_load,
    update_that_commits_late_arrives,
    checksum_covers_every_type_and_key,
    changes_that_cancel_out_are_found,
    load_says_what_it_cannot_see,
    rejected_update_causes_no_full_load,
    zero_time_causes_no_full_load,
    lasting_disagreement_ends_the_full_loads,
    many_bad_numbers_are_named,
    // These change the servers, so they come last.
    settings::local_time_zone_is_kept,
    settings::local_clock_bounds_the_watermark,
    settings::repeated_hour_hides_no_update,
    settings::server_limits_do_not_cut_results,
];

#[test]
fn incremental_loads_miss_no_rows() -> Result<()> {
    run_cases(CASES)
}

fn future_row_does_not_stop_the_load(servers: &Servers) -> Result<()> {
    for (source, sql_type, destination, route) in [
        ("a", "timestamptz", "shop", "pg://a/f -> mysql://shop/f_copy"),
        ("shop", "datetime(6)", "b", "mysql://shop/f -> pg://b/f_copy"),
    ] {
        servers.sql(source, &format!("CREATE TABLE f (id int PRIMARY KEY, at {sql_type})"))?;
        servers.sql(
            source,
            "INSERT INTO f VALUES (1, '2020-01-01'), (2, '2021-01-01'), (3, '2037-01-01'), (4, NULL)",
        )?;
        // Without the checks, only the watermark can find the new row.
        let options = format!("{INCREMENTAL}; verify none");
        servers.copy(route, &options, exit::OK, "complete: 4 rows")?;

        // The watermark is 2021, so rows 2 to 5 are read. It then moves to row 5, which leaves rows 3 to 5.
        servers.sql(source, "INSERT INTO f VALUES (5, now())")?;
        servers.copy(route, &options, exit::OK, "complete: 4 rows")?;
        servers.copy(route, &options, exit::OK, "complete: 3 rows")?;
        servers.expect(destination, "SELECT count(*) FROM f_copy", "5")?;
    }
    Ok(())
}

/// `at` holds seconds, but rows 101 and 102 have milliseconds.
fn bad_numbers_cost_one_full_load(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE o (id int PRIMARY KEY, at bigint); \
         INSERT INTO o SELECT n, 1700000000 + n * 20000 FROM generate_series(1, 100) n; \
         INSERT INTO o VALUES (101, 1700000000000), (102, 1700000900000)",
    )?;
    let load = |rows: u32| {
        servers.copy("pg://a/o -> pg://b/o", INCREMENTAL, exit::OK, &format!("complete: {rows} rows"))?;
        servers.expect("b", "TABLE o ORDER BY id", &servers.sql("a", "TABLE o ORDER BY id")?)
    };
    load(102)?;
    servers.sql("a", "UPDATE o SET at = 1710000000 WHERE id = 1")?;
    load(102)?;

    // From then on, a load reads the changed row, the one that changed before, and the two bad ones.
    for id in 2..5 {
        servers.sql("a", &format!("UPDATE o SET at = 1710000000 + id * 20000 WHERE id = {id}"))?;
        load(4)?;
    }

    // A row with an old value does not take the watermark back with it.
    servers.sql("a", "DELETE FROM o WHERE id > 100; INSERT INTO o VALUES (101, 5)")?;
    servers.sql("b", "DELETE FROM o WHERE id = 102; INSERT INTO o VALUES (0, 0)")?;
    servers.copy("pg://a/o -> pg://b/o", INCREMENTAL, exit::OK, "complete: 101 rows")?;
    servers.copy("pg://a/o -> pg://b/o", INCREMENTAL, exit::OK, "complete: 1 rows").map(drop)
}

fn update_that_commits_late_arrives(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE slow (id int PRIMARY KEY, at timestamptz, note text); \
         INSERT INTO slow SELECT n, now() - n * interval '1 day', 'old' FROM generate_series(1, 5) n",
    )?;
    let load = |rows: u32| {
        servers.copy("pg://a/slow -> pg://b/slow", INCREMENTAL, exit::OK, &format!("complete: {rows} rows"))
    };
    load(5)?;

    let config = format!("host=127.0.0.1 port={} user=postgres dbname=a", servers.0.postgres.port);
    let mut client = postgres::Client::connect(&config, postgres::NoTls)?;
    client.batch_execute(
        "BEGIN; UPDATE slow SET at = now() - interval '15 minutes', note = 'late' WHERE id = 3",
    )?;
    servers.sql("a", "UPDATE slow SET at = now(), note = 'new' WHERE id = 4")?;
    load(2)?;

    client.batch_execute("COMMIT")?;
    load(5)?;
    load(1)?;
    servers.expect("b", "SELECT note FROM slow ORDER BY id", "old;old;late;new;old")
}

/// If the source's SQL and the transfer disagreed about a value, every load would read all rows.
fn checksum_covers_every_type_and_key(servers: &Servers) -> Result<()> {
    let times =
        ["'1999-01-01 00:00:00.000001'", "'1999-01-01 00:00:00.000002'", "'2021-01-01'", "'2022-01-01'"];
    let dates = ["'1901-01-01'", "'1901-01-02'", "'2021-01-01'", "'2022-01-01'"];
    let milliseconds = ["1700000000000", "1700000005000", "1700000020000", "1700000040000"];
    let fractions = ["-1700000000.1234567", "-1700000000.12", "0.1", "20000.7"];

    for (source, destination, route, instant) in [
        ("a", "shop", "pg://a/k -> mysql://shop/k_copy", "timestamptz"),
        ("shop", "b", "mysql://shop/k -> pg://b/k_copy", "timestamp(6) NULL"),
    ] {
        for (sql_type, [old, late, newest, next]) in [
            (instant, times),
            ("date", dates),
            ("bigint", milliseconds),
            ("decimal(30, 10)", fractions),
            ("double precision", fractions),
        ] {
            servers.sql(destination, "DROP TABLE IF EXISTS k_copy")?;
            servers.sql(
                source,
                &format!(
                    "DROP TABLE IF EXISTS k; \
                     CREATE TABLE k (shop varchar(9), day date, id int, at {sql_type}, PRIMARY KEY (shop, day, id)); \
                     INSERT INTO k VALUES ('é''s', '2020-01-01', -1, {old}), ('', '2020-01-01', 2, {old}), \
                         ('a', '2020-01-01', 3, {old}), ('a', '2020-01-01', 4, {newest}), ('a', '2020-01-01', 5, NULL)"
                ),
            )?;
            let load = |rows: u32| {
                let options = format!("{INCREMENTAL}; rename at=changed; rename id=number");
                let run = servers.copy(route, &options, exit::OK, &format!("complete: {rows} rows"));
                let run = run.map_err(|error| error.context(sql_type))?;
                ensure!(!run.stderr.contains("cannot see"), "{sql_type}: {run:?}");
                Ok(())
            };
            load(5)?;

            servers.sql(source, &format!("UPDATE k SET at = {next} WHERE id = -1"))?;
            load(3)?;
            servers.sql(source, &format!("UPDATE k SET at = {late} WHERE id = 2"))?;
            load(5)?;
            servers.expect(destination, &format!("SELECT number FROM k_copy WHERE changed = {late}"), "2")?;
        }
    }
    Ok(())
}

fn changes_that_cancel_out_are_found(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE even (id int PRIMARY KEY, at date); \
         INSERT INTO even VALUES (1, '2020-01-10'), (2, '2020-01-20'), (3, '2020-01-30'), (4, '2021-01-01')",
    )?;
    let load = |rows: u32| {
        servers.copy("pg://a/even -> pg://b/even", INCREMENTAL, exit::OK, &format!("complete: {rows} rows"))
    };
    load(4)?;

    // Neither change affects the number of rows or the sum of their dates.
    servers.sql("a", "UPDATE even SET at = at + 1 WHERE id = 1; UPDATE even SET at = at - 1 WHERE id = 2")?;
    load(4)?;
    servers.sql("a", "DELETE FROM even WHERE id = 3; INSERT INTO even VALUES (5, '2020-01-30')")?;
    load(4)?;

    // The deleted row stays, and causes no further full load.
    load(1)?;
    servers.expect("b", "SELECT id, extract(day FROM at) FROM even ORDER BY id", "1|11;2|19;3|30;4|1;5|30")
}

fn load_says_what_it_cannot_see(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE blind (id int PRIMARY KEY, at date); INSERT INTO blind VALUES (1, '2020-01-01'), (2, '2021-01-01')",
    )?;
    servers.sql(
        "b",
        "CREATE TABLE stamped (id int PRIMARY KEY, at date); \
         CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.at = now(); RETURN NEW; END'; \
         CREATE TRIGGER stamp BEFORE INSERT OR UPDATE ON stamped FOR EACH ROW EXECUTE FUNCTION stamp()",
    )?;

    for (table, option, reason) in [
        ("dropped", "drop at", "exact values are not copied"),
        ("unverified", "verify none", "`verify` is `none`"),
        ("stamped", "exact true", "the destination changes"),
    ] {
        let route = format!("pg://a/blind -> pg://b/{table}");
        let options = format!("{INCREMENTAL}; {option}");
        servers.copy(&route, &options, exit::OK, "complete: 2 rows")?;
        for _ in 0..2 {
            servers.copy(&route, &options, exit::OK, reason)?.expect_output("rows", 1)?;
        }
    }

    // The counts still reveal a late row.
    servers.sql("a", "INSERT INTO blind VALUES (3, '2020-06-01')")?;
    servers.copy(
        "pg://a/blind -> pg://b/dropped",
        &format!("{INCREMENTAL}; drop at"),
        exit::OK,
        "complete: 3 rows",
    )?;
    Ok(())
}

fn rejected_update_causes_no_full_load(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE unfit (id int PRIMARY KEY, at int, n text); \
         INSERT INTO unfit SELECT n, n, '1' FROM generate_series(1, 9) n",
    )?;
    servers.sql("b", "CREATE TABLE unfit (id int PRIMARY KEY, at int, n int)")?;
    let options = format!("{INCREMENTAL}; lookback 0; bad_rows 1");
    let load = |rows: u32| {
        servers.copy("pg://a/unfit -> pg://b/unfit", &options, exit::OK, &format!("complete: {rows} rows"))
    };
    load(9)?;

    servers
        .sql("a", "UPDATE unfit SET at = 10, n = 'x' WHERE id = 1; UPDATE unfit SET at = 11 WHERE id = 2")?;
    load(2)?.expect_output("skipped", 1)?;
    servers.sql("a", "DELETE FROM unfit WHERE id = 3")?;
    load(7)?.expect_output("skipped", 1)?;
    load(2)?.expect_output("skipped", 1)?;

    // Only a load of all rows tries a rejected row below the watermark again.
    servers.sql("a", "UPDATE unfit SET at = 5 WHERE id = 1")?;
    load(7)?.expect_output("skipped", 1)?;
    load(7)?.expect_output("skipped", 1)?;
    servers.sql("a", "UPDATE unfit SET n = '2' WHERE id = 1")?;
    load(8)?;
    servers.expect("b", "SELECT at, n FROM unfit WHERE id = 1", "5|2")
}

fn zero_time_causes_no_full_load(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE zero (id int PRIMARY KEY, at timestamptz); \
         INSERT INTO zero VALUES (1, '0001-01-01 00:00:00+00'), (2, '2021-01-01'); \
         ALTER DATABASE a SET timezone = 'America/New_York'",
    )?;
    let load = |text| servers.copy("pg://a/zero -> pg://b/zero", INCREMENTAL, exit::OK, text);
    let result = load("complete: 2 rows").and_then(|_| load("complete: 1 rows"));
    servers.sql("a", "ALTER DATABASE a RESET timezone")?;
    result.map(drop)
}

fn lasting_disagreement_ends_the_full_loads(servers: &Servers) -> Result<()> {
    let table = "(id int PRIMARY KEY, at float8)";
    let options = format!("{INCREMENTAL}; lookback 0");
    let load = |name: &str, text: &str| {
        servers.copy(&format!("pg://a/{name} -> pg://b/{name}"), &options, exit::OK, text)
    };

    // Only the source can compute the term of such a number.
    servers.sql("a", &format!("CREATE TABLE huge {table}; INSERT INTO huge VALUES (1, -1e308), (2, 5)"))?;
    load("huge", "complete: 2 rows")?;
    load("huge", "complete: 2 rows")?;
    load("huge", "cannot see")?.expect_output("rows", 1)?;

    // The trigger spares the first 200 rows that each load writes.
    servers.sql(
        "a",
        &format!(
            "CREATE TABLE touched {table}; INSERT INTO touched VALUES (0, 1); \
             INSERT INTO touched SELECT n, 10 FROM generate_series(1, 201) n"
        ),
    )?;
    servers.sql(
        "b",
        &format!(
            "CREATE TABLE touched {table}; \
             CREATE FUNCTION touch_at() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.at = 0; RETURN NEW; END'; \
             CREATE TRIGGER touch BEFORE UPDATE ON touched FOR EACH ROW WHEN (OLD.* IS DISTINCT FROM NEW.*) \
                 EXECUTE FUNCTION touch_at()"
        ),
    )?;
    load("touched", "complete: 202 rows")?;
    servers.sql("a", "UPDATE touched SET at = 10.5 WHERE id = 201")?;
    load("touched", "complete: 201 rows")?;
    load("touched", "complete: 202 rows")?;
    load("touched", "cannot see")?.expect_output("rows", 201).map(drop)
}

fn many_bad_numbers_are_named(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE units (id int PRIMARY KEY, at bigint); \
         INSERT INTO units SELECT n, CASE WHEN n > 85 THEN 1700000000000 ELSE n END FROM generate_series(1, 100) n",
    )?;
    let load = |text| servers.copy("pg://a/units -> pg://b/units", INCREMENTAL, exit::OK, text);
    load("complete: 100 rows")?;
    servers.sql("a", "UPDATE units SET at = 200 WHERE id = 1")?;
    load("15 rows have a higher `at`").map(drop)
}

fn late_rows_are_found(servers: &Servers) -> Result<()> {
    let route = "pg://a/late -> pg://b/late";

    // `late` is 3 days or 11,000 before `newest`. That is within `lookback`, but beyond the defaults of one
    // day and 10,000.
    for (sql_type, [oldest, late, newest], lookback) in [
        ("date", ["'2020-01-01'", "'2026-01-01'", "'2026-01-04'"], "3d"),
        ("bigint", ["0", "1700000000000", "1700000011000"], "60000"),
    ] {
        servers.sql("b", "DROP TABLE IF EXISTS late")?;
        servers.sql(
            "a",
            &format!("DROP TABLE IF EXISTS late; CREATE TABLE late (id int PRIMARY KEY, at {sql_type})"),
        )?;
        servers.sql("a", &format!("INSERT INTO late VALUES (1, {oldest}), (2, {newest})"))?;
        servers.copy(route, INCREMENTAL, exit::OK, "complete: 2 rows")?;
        servers.copy(route, INCREMENTAL, exit::OK, "complete: 1 rows")?;
        servers.sql("a", &format!("INSERT INTO late VALUES (3, {late})"))?;
        servers.copy(route, &format!("{INCREMENTAL}; lookback {lookback}"), exit::OK, "complete: 2 rows")?;
        // Beyond the lookback, the checksum reveals the row.
        servers.sql("a", &format!("INSERT INTO late VALUES (4, {late})"))?;
        servers.copy(route, INCREMENTAL, exit::OK, "complete: 4 rows")?;
        // Reading back reveals a late update too.
        servers.sql("a", &format!("UPDATE late SET at = {late} WHERE id = 1"))?;
        servers.copy(route, &format!("{INCREMENTAL}; only verify"), exit::REJECTED, "1 rows are missing")?;
        servers.copy(route, &format!("{INCREMENTAL}; verify read_back"), exit::OK, "complete: 4 rows")?;
        servers.expect("b", "TABLE late ORDER BY id", &servers.sql("a", "TABLE late ORDER BY id")?)?;
    }
    servers.copy(route, &format!("{INCREMENTAL}; lookback 1h"), exit::INVALID, "must be a number").map(drop)
}

fn each_source_has_its_own_watermark(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE east (id int PRIMARY KEY, at date); INSERT INTO east VALUES (1, '2026-01-31'); \
         CREATE TABLE west (LIKE east); INSERT INTO west VALUES (2, '2020-01-01'), (3, '2021-01-01')",
    )?;
    for (source, rows) in [("east", 1), ("west", 2), ("east", 1), ("west", 1)] {
        servers.copy(
            &format!("pg://a/{source} -> pg://b/both"),
            INCREMENTAL,
            exit::OK,
            &format!("complete: {rows} rows"),
        )?;
    }
    let stored = "SELECT value::json ->> 'source', value::json ->> 'value' FROM berth_checkpoints WHERE destination LIKE '%both%' ORDER BY 1";
    servers.expect("b", stored, "pg://a/east|2026-01-31;pg://a/west|2021-01-01")
}

fn rolled_back_edit_causes_a_full_load(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE edit (id int PRIMARY KEY, at int, n numeric); INSERT INTO edit VALUES (1, 10, 1), (2, 20, 2)",
    )?;
    let load = |from: &str, options: &str, rows: u32| {
        let options = format!("{INCREMENTAL}; lookback 0; {options}");
        servers.copy(&format!("{from} -> pg://b/edit"), &options, exit::OK, &format!("complete: {rows} rows"))
    };
    let query = |select: &str, rows| load("pg://a", &format!("query SELECT {select}"), rows);

    // Other options for the same rows always end a watermark.
    for options in ["new_columns add", "drop n", "new_columns add", "drop n", "new_columns add"] {
        load("pg://a/edit", options, 2)?;
    }

    query("id, at, n FROM edit", 2)?;
    query("id, at, -n AS n FROM edit", 2)?;
    query("id, at, n FROM edit", 2)?;
    servers.expect("b", "SELECT n FROM edit ORDER BY id", "1;2")?;

    // A query for other keys does not.
    query("id + 10 AS id, at, n FROM edit", 2)?;
    query("id, at, n FROM edit", 1)?;
    query("id + 10 AS id, at, n FROM edit", 1)?;
    Ok(())
}

fn changes_on_either_side_cause_a_full_load(servers: &Servers) -> Result<()> {
    for (connection, route) in [("b", "pg://a/c -> pg://b/c"), ("shop", "pg://a/c -> mysql://shop/c")] {
        let options = format!("{INCREMENTAL}; lookback 0; new_columns add");
        let load = |rows: u32| servers.copy(route, &options, exit::OK, &format!("complete: {rows} rows"));
        servers.sql("a", "DROP TABLE IF EXISTS c; CREATE TABLE c (id int PRIMARY KEY, at int); INSERT INTO c VALUES (1, 10), (2, 20)")?;

        // A full load has two rows, and an incremental one has one.
        load(2)?;
        load(1)?;

        // Each of these forces a full load: a row lost at the destination, a column that is new or was dropped, and a source whose
        // values have all fallen below the watermark.
        servers.sql(connection, "DELETE FROM c WHERE id = 1")?;
        load(2)?;
        servers.sql("a", "ALTER TABLE c ADD note text DEFAULT 'new'")?;
        load(2)?;
        servers.sql(connection, "ALTER TABLE c DROP COLUMN note")?;
        load(2)?;
        servers.sql("a", "UPDATE c SET at = id")?;
        load(2)?;
        load(1)?;
        servers.expect(connection, "SELECT * FROM c ORDER BY id", "1|1|new;2|2|new")?;
    }
    Ok(())
}

fn rejected_rows_are_reported_until_they_are_stored(servers: &Servers) -> Result<()> {
    for (connection, route) in [("b", "pg://a/r -> pg://b/r"), ("shop", "pg://a/r -> mysql://shop/r")] {
        let options = format!("{INCREMENTAL}; lookback 0; bad_rows 5");
        let load = |rows: u32| servers.copy(route, &options, exit::OK, &format!("complete: {rows} rows"));
        let table = "CREATE TABLE r (id int PRIMARY KEY, at int, n int";
        servers.sql(connection, &format!("{table}, CONSTRAINT small CHECK (n < 9))"))?;
        servers.sql(
            "a",
            &format!("DROP TABLE IF EXISTS r; {table}); INSERT INTO r VALUES (1, 10, 9), (2, 20, 0)"),
        )?;

        // The argument is the number of rows stored. A row with `n` = 9 is rejected, which keeps the
        // watermark from advancing, so the next load tries that row again.
        load(1)?.expect_output("skipped", 1)?;
        load(1)?.expect_output("skipped", 1)?;
        servers.sql("a", "UPDATE r SET n = 0")?;
        load(2)?.expect_output("skipped", 0)?;

        // The watermark stays at 20, so rows 2 and 4 are stored each time, and row 3 is rejected.
        servers.sql("a", "INSERT INTO r VALUES (3, 30, 9), (4, 40, 0)")?;
        load(2)?.expect_output("skipped", 1)?;
        load(2)?.expect_output("skipped", 1)?;
        // The rejected row does not hide a late one from the checksum.
        servers.sql("a", "INSERT INTO r VALUES (5, 5, 0)")?;
        load(4)?.expect_output("skipped", 1)?;
        load(2)?.expect_output("skipped", 1)?;
        servers.sql("a", "UPDATE r SET n = 0")?;
        load(3)?.expect_output("skipped", 0)?;
        // The watermark has moved to row 3, which was the only change.
        load(2)?;
        servers.expect(connection, "SELECT id FROM r ORDER BY id", "1;2;3;4;5")?;
    }
    Ok(())
}

fn wider_column_causes_a_full_load(servers: &Servers) -> Result<()> {
    let table = "CREATE TABLE w (id int PRIMARY KEY, at int, note";
    servers.sql("a", &format!("{table} text); INSERT INTO w VALUES (1, 10, 'abcd'), (2, 20, 'a')"))?;
    servers.sql("b", &format!("{table} varchar(2))"))?;
    let route = "pg://a/w -> pg://b/w";
    let options = format!("{INCREMENTAL}; lookback 0; cast note=truncate");
    servers.copy(route, &options, exit::OK, "complete: 2 rows")?;
    servers.sql("b", "ALTER TABLE w ALTER note TYPE varchar(4)")?;
    servers.copy(route, &options, exit::OK, "complete: 2 rows")?;
    servers.expect("b", "SELECT note FROM w ORDER BY id", "abcd;a")
}
