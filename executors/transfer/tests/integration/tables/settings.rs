//! Cases for servers with a local time zone and other unusual defaults.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL. `servers.expect(connection, query, rows)` checks a result, with `;` between rows and `|` between
//! values. `servers.sql` always works in UTC.
//!
//! With `newer_by COLUMN`, a load stores the highest value that it has read, the watermark. The next load
//! starts at the watermark minus the `lookback`, inclusive, so it reads the newest row again. The default
//! lookback is ten minutes.

use anyhow::{Result, ensure};

use super::Servers;
use crate::support::exit;

/// Puts `a` and MariaDB in New York, and `b` in Tokyo. In MariaDB, the clocks change once, on 2025-11-02.
pub(super) fn leave_utc(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "ALTER DATABASE a SET TimeZone = 'America/New_York'; ALTER DATABASE b SET TimeZone = 'Asia/Tokyo'",
    )?;

    // Define the zone by hand: UTC-4 from 2025-03-09 07:00 UTC, and UTC-5 from 2025-11-02 06:00 UTC.
    let zone = "USE mysql; REPLACE INTO time_zone VALUES (9999, 'N'); REPLACE INTO time_zone_name VALUES ('East', 9999); \
                REPLACE INTO time_zone_transition_type VALUES (9999, 0, -14400, 1, 'EDT'), (9999, 1, -18000, 0, 'EST'); \
                REPLACE INTO time_zone_transition VALUES (9999, 1741503600, 0), (9999, 1762063200, 1); \
                SET GLOBAL time_zone = 'East'";
    servers.sql("shop", zone).map(drop)
}

pub(super) fn local_time_zone_is_kept(servers: &Servers) -> Result<()> {
    leave_utc(servers)?;
    for (connection, url, sql_type, local_type) in [
        ("a", "pg://a", "timestamptz", "timestamp"),
        ("shop", "mysql://shop", "timestamp(6) NULL", "datetime"),
    ] {
        // The last two are both 01:30 in New York.
        servers.sql(
            connection,
            &format!(
                "CREATE TABLE z (at {sql_type}); CREATE VIEW zv AS SELECT at, cast(at AS date) AS day FROM z; \
                 INSERT INTO z VALUES ('2025-11-02 02:00:00.000001'), ('2025-11-02 05:30'), ('2025-11-02 06:30'), (NULL); \
                 CREATE TABLE zd (at {sql_type}, n int, loaded {local_type} DEFAULT now(), utc {sql_type} DEFAULT current_timestamp(6))"
            ),
        )?;
        for query in ["", "query SELECT at, cast(at AS date) AS day FROM z"] {
            if connection == "shop" && servers.is_mysql() {
                servers.copy(&format!("{url}/zv -> z.csv"), query, exit::REJECTED, "occurs twice")?;
                continue;
            }

            servers.copy(&format!("{url}/zv -> z.csv"), query, exit::OK, "4 rows")?;
            let found = servers.read("z.csv")?;
            let expected = "at,day\n2025-11-02 02:00:00.000001+00,2025-11-01\n2025-11-02 05:30:00+00,2025-11-02\n\
                            2025-11-02 06:30:00+00,2025-11-02\n,\n";
            ensure!(found == expected, "{url}: {found}");
        }

        // A column's default is evaluated in the server's zone, which is four or five hours behind UTC.
        servers.copy(
            &format!("pg://a -> {url}/zd"),
            "query SELECT 1 AS n; exact true",
            exit::OK,
            "1 rows",
        )?;
        servers.expect(connection, "SELECT count(*) FROM zd WHERE loaded < utc - INTERVAL '3' HOUR", "1")?;
    }

    // MySQL rejects only the repeated hour. Both remedies, selecting Unix time and reading the table itself,
    // give the stored instant. 1762065000 is 06:30 UTC.
    for (query, expected) in [
        ("query SELECT at FROM z WHERE day(at) = 1", "2025-11-02 02:00:00.000001+00"),
        ("query SELECT unix_timestamp(at) AS at FROM z", "1762065000"),
        ("", "2025-11-02 05:30:00+00\n2025-11-02 06:30:00+00"),
    ] {
        servers.copy("mysql://shop/z -> z.csv", query, exit::OK, "rows")?;
        let found = servers.read("z.csv")?;
        ensure!(found.contains(expected), "{query}: {found}");
    }

    servers.copy("pg://a/z -> mysql://shop/zd", "verify read_back; exact true", exit::OK, "")?;
    servers.expect("shop", "SELECT count(DISTINCT at) FROM zd JOIN z USING (at)", "3")?;
    servers.sql("shop", "SET sql_mode = ''; INSERT INTO z VALUES (0)")?;
    servers.copy("mysql://shop/z -> pg://b/z", "", exit::REJECTED, "is a zero date")?;
    let query = "query SELECT at, ARRAY[at] AS list, tstzrange(at, NULL) AS span, timestamptz 'infinity' AS never, \
                 timestamptz '0044-03-15 12:00+00 BC' AS ides FROM z";
    servers.copy(
        "pg://a -> pg://b/spans",
        &format!("{query}; bad_rows 1; verify read_back"),
        exit::OK,
        "4 rows",
    )?;
    let stored = "SELECT max(lower(span)), max(never), max(ides) FROM spans";
    servers.expect("b", stored, "2025-11-02 06:30:00+00|infinity|0044-03-15 12:00:00+00 BC")
}

pub(super) fn local_clock_bounds_the_watermark(servers: &Servers) -> Result<()> {
    leave_utc(servers)?;
    for (connection, url, sql_type, behind) in [
        ("a", "pg://a", "timestamp", 5),
        ("shop", "mysql://shop", "datetime", 5),
        ("shop", "mysql://shop", "timestamp", 0),
    ] {
        // `now()` is in UTC here, so subtract `behind` hours for a column that holds New York time. Row 2 is
        // in the future there, though not in UTC. If it became the watermark, the update of row 1 would be
        // lost.
        let at = |hours: i32| format!("now() + INTERVAL '{}' HOUR", hours - behind);
        servers.sql("b", "DROP TABLE IF EXISTS l")?;
        let create =
            format!("DROP TABLE IF EXISTS l; CREATE TABLE l (id int PRIMARY KEY, n int, at {sql_type})");
        let rows = format!("(1, 0, {}), (2, 0, {}), (3, 0, {})", at(-1), at(3), at(-2));
        servers.sql(connection, &format!("{create}; INSERT INTO l VALUES {rows}"))?;
        let route = format!("{url}/l -> pg://b/l");
        servers.copy(&route, "rows merge; newer_by at", exit::OK, "complete: 3 rows")?;
        servers.sql(connection, &format!("UPDATE l SET n = 1, at = {} WHERE id = 1", at(-1)))?;
        servers.copy(&route, "rows merge; newer_by at", exit::OK, "complete: 2 rows")?;
        servers.expect("b", "SELECT sum(n) FROM l", "1")?;
    }
    Ok(())
}

pub(super) fn repeated_hour_hides_no_update(servers: &Servers) -> Result<()> {
    leave_utc(servers)?;
    servers.sql(
        "shop",
        "CREATE TABLE fall (id int PRIMARY KEY, at timestamp NULL); CREATE VIEW fall_view AS SELECT * FROM fall; \
         INSERT INTO fall VALUES (1, '2025-10-01'), (2, '2025-11-02 07:05')",
    )?;
    servers.sql("b", "CREATE TABLE fall (id int PRIMARY KEY, at timestamptz)")?;
    let load = |code: i32, text: &str| {
        // Without the checksum, only the range decides which rows are read.
        let options = "rows merge; newer_by at; verify none";
        servers.copy("mysql://shop/fall_view -> pg://b/fall", options, code, text).map(drop)
    };
    load(exit::OK, "complete: 2 rows")?;

    // The lookback starts at 06:55 UTC, which is after both occurrences of 01:30, but between those of 01:57.
    servers.sql("shop", "UPDATE fall SET at = '2025-11-02 06:30' WHERE id = 1")?;
    load(exit::OK, "complete: 1 rows")?;

    servers.sql("shop", "UPDATE fall SET at = '2025-11-02 06:57' WHERE id = 1")?;
    if servers.is_mysql() {
        return load(exit::REJECTED, "occurs twice");
    }
    load(exit::OK, "complete: 2 rows")?;
    servers.expect("b", "SELECT at FROM fall WHERE id = 1", "2025-11-02 06:57:00+00")
}

pub(super) fn server_limits_do_not_cut_results(servers: &Servers) -> Result<()> {
    servers.sql(
        "shop",
        "CREATE TABLE cut (note text); INSERT INTO cut VALUES ('abc'), ('abc'), ('abc'); \
         SET GLOBAL sql_select_limit = 1, GLOBAL group_concat_max_len = 4, GLOBAL sql_mode = 'ANSI'",
    )?;
    let route = "mysql://shop/cut -> pg://b/cut";
    servers.copy(route, "", exit::OK, "3 rows")?;
    servers.copy(
        route,
        "query SELECT group_concat(note) AS note FROM cut",
        exit::REJECTED,
        "raise the server's limit",
    )?;
    servers.expect("b", "SELECT count(note) FROM cut", "3")?;

    // A query keeps the server's ANSI mode, in which `"` quotes a name and `||` concatenates.
    servers.copy(route, "query SELECT \"note\" || 'd' AS note FROM cut", exit::OK, "3 rows")?;
    servers.expect("b", "SELECT DISTINCT note FROM cut", "abcd")?;

    // With this setting, PostgreSQL would parse NULL in an array as a string.
    servers.sql("b", "ALTER DATABASE b SET array_nulls = off")?;
    servers.copy(
        "pg://a -> pg://b/nulls",
        "query SELECT ARRAY['a', NULL] AS list; bad_rows 1",
        exit::OK,
        "1 rows",
    )?;
    servers.expect("b", "SELECT list[2] IS NULL FROM nulls", "t")
}
