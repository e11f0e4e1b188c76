//! `newer_by` never loses a row for good.
//!
//! With `newer_by COLUMN`, a load stores the highest value that it has read, the watermark. The next load
//! starts at the watermark minus the `lookback`, inclusive, so it reads the newest row again. Rows with NULL
//! or a future time are read every time. If the row counts of the two sides show that a row was missed, the
//! load reads all rows. The expected numbers of rows tell these cases apart.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL. `servers.expect(connection, query, rows)` checks a result, with `;` between rows and `|` between
//! values.

use anyhow::Result;

use super::{Case, Servers, run_cases, settings};
use crate::support::exit;

const INCREMENTAL: &str = "rows merge; newer_by at";

pub(super) const CASES: &[Case] = &[
    future_row_does_not_stop_the_load,
    late_rows_are_found,
    each_source_has_its_own_watermark,
    changes_on_either_side_cause_a_full_load,
    rejected_rows_are_reported_until_they_are_stored,
    wider_column_causes_a_full_load,
    outlier_does_not_stop_the_load,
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
        // Without the counts, only the watermark can find the new row.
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

/// If 1e15 became the watermark, the second load would miss the update of row 1 from 6 to 7.
fn outlier_does_not_stop_the_load(servers: &Servers) -> Result<()> {
    servers
        .sql("a", "CREATE TABLE o (id int PRIMARY KEY, at bigint); INSERT INTO o VALUES (1, 5), (2, 1e15)")?;
    for _load in 0..2 {
        servers.sql("a", "UPDATE o SET at = at + 1 WHERE id = 1")?;
        servers.copy("pg://a/o -> pg://b/o", INCREMENTAL, exit::OK, "complete")?;
    }
    servers.expect("b", "SELECT min(at) FROM o", "7")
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
        // Beyond the lookback, the counts reveal the row.
        servers.sql("a", &format!("INSERT INTO late VALUES (4, {late})"))?;
        servers.copy(route, INCREMENTAL, exit::OK, "complete: 4 rows")?;
        // A late update is revealed only by reading back.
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

fn changes_on_either_side_cause_a_full_load(servers: &Servers) -> Result<()> {
    for (connection, route) in [("b", "pg://a/c -> pg://b/c"), ("shop", "pg://a/c -> mysql://shop/c")] {
        let options = format!("{INCREMENTAL}; lookback 0; new_columns add");
        let load = |rows: u32| servers.copy(route, &options, exit::OK, &format!("complete: {rows} rows"));
        servers.sql("a", "DROP TABLE IF EXISTS c; CREATE TABLE c (id int PRIMARY KEY, at int); INSERT INTO c VALUES (1, 10), (2, 20)")?;

        // A full load has two rows, and an incremental one has one.
        load(2)?;
        load(1)?;

        // Each of these forces a full load: a row lost at the destination, a new column, and a source whose
        // values have all fallen below the watermark.
        servers.sql(connection, "DELETE FROM c WHERE id = 1")?;
        load(2)?;
        servers.sql("a", "ALTER TABLE c ADD note text DEFAULT 'new'")?;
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
        // The rejected row does not hide a late one from the counts.
        servers.sql("a", "INSERT INTO r VALUES (5, 5, 0)")?;
        load(4)?.expect_output("skipped", 1)?;
        servers.sql(connection, "ALTER TABLE r DROP CONSTRAINT small")?;
        load(5)?.expect_output("skipped", 0)?;
        load(1)?;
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
