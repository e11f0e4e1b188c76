//! An incremental load leaves what its own query and options give, whatever other loads have written.
//!
//! Each case runs with PostgreSQL and with MariaDB or MySQL as the destination. The source has 300 rows, one for each
//! value of `at`, so a load that stays incremental writes one row.

use anyhow::{Result, ensure};

use super::{Case, Servers, run_cases};
use crate::support::{Run, exit};

const INCREMENTAL: &str = "rows merge; newer_by at; lookback 0";
const MASK: &str = "mask mail; mask_key key";

pub(super) const CASES: &[Case] = &[
    other_merge_leaves_no_clear_text,
    alternating_queries_never_mix,
    one_shared_row_is_noticed,
    key_that_becomes_shared_is_noticed,
    added_value_counts_unless_it_names_the_run,
    separate_keys_stay_incremental,
    separate_keys_return_to_incremental_loads,
    lost_row_is_not_hidden_by_an_append,
    checksum_covers_keys_of_every_type,
    new_mask_is_refused_while_clear_text_remains,
    only_one_of_two_regions_is_masked,
    own_earlier_watermark_excuses_no_clear_text,
    truncated_hash_is_told_from_clear_text,
    clear_text_that_looks_like_a_hash_is_refused,
    new_mask_key_is_refused_while_old_hashes_remain,
    partition_and_its_parent_notice_each_other,
    account_that_cannot_announce_a_load_is_refused,
];

#[test]
fn incremental_load_notices_other_loads() -> Result<()> {
    run_cases(CASES)
}

/// A source in `a`, and its copy of the same name.
struct People<'a> {
    servers: &'a Servers,
    scheme: &'static str,
    connection: &'static str,
    name: String,
}

fn create_people<'a>(servers: &'a Servers, name: &str) -> Result<Vec<People<'a>>> {
    servers.write("order/mask_key", "secret")?;
    let create = |(scheme, connection)| {
        let people = People { servers, scheme, connection, name: format!("{name}_{scheme}") };
        people.source(
            "CREATE TABLE $T (id int PRIMARY KEY, mail varchar(64), at int); \
             INSERT INTO $T SELECT n, 'user' || n || '@x', n FROM generate_series(1, 300) n",
        )?;
        Ok(people)
    };
    [("pg", "b"), ("mysql", "shop")].into_iter().map(create).collect()
}

impl People<'_> {
    fn source(&self, sql: &str) -> Result<String> {
        self.servers.sql("a", &sql.replace("$T", &self.name))
    }

    fn destination(&self, sql: &str) -> Result<String> {
        self.servers.sql(self.connection, &sql.replace("$T", &self.name))
    }

    fn run(&self, options: &str, code: i32, text: &str) -> Result<Run> {
        let People { servers, scheme, connection, name } = self;
        servers.copy(
            &format!("pg://a/{name} -> {scheme}://{connection}/{name}"),
            &options.replace("$T", name),
            code,
            text,
        )
    }

    fn load(&self, options: &str) -> Result<Run> {
        self.run(options, exit::OK, "")
    }

    fn load_query(&self, query: &str) -> Result<Run> {
        self.load(&format!("{INCREMENTAL}; id id; query {query}"))
    }

    /// Checks that the destination has the rows of a query of the source.
    fn ensure_has(&self, query: &str) -> Result<()> {
        let stored = self.destination("SELECT id, mail FROM $T")?;
        let stored: Vec<&str> = stored.split(';').collect();
        for row in self.source(&format!("SELECT id, mail FROM ({query}) AS q"))?.split(';') {
            ensure!(stored.contains(&row), "{} lacks `{row}` of {query}", self.name);
        }
        Ok(())
    }

    fn expect_clear(&self, rows: u32) -> Result<()> {
        let query = format!("SELECT count(*) FROM {} WHERE mail LIKE '%@%'", self.name);
        self.servers.expect(self.connection, &query, &rows.to_string())
    }
}

fn other_merge_leaves_no_clear_text(servers: &Servers) -> Result<()> {
    for people in create_people(servers, "masked")? {
        let masked = format!("{INCREMENTAL}; {MASK}");
        people.load(&masked)?;
        for other in [
            "rows merge",
            "rows merge; splits 2",
            "rows merge; query SELECT * FROM $T WHERE id = 7",
            "rows replace",
        ] {
            people.load(other)?;
            people.load(&masked)?;
            people.expect_clear(0)?;
        }

        // Neither does another program.
        people.destination("UPDATE $T SET mail = 'ann@x' WHERE id = 1")?;
        people.load(&masked)?;
        people.expect_clear(0)?;

        // A full merge with the same options changes nothing.
        people.load(&format!("rows merge; {MASK}"))?;
        people.load(&masked)?.expect_output("rows", 1)?;
    }
    Ok(())
}

fn alternating_queries_never_mix(servers: &Servers) -> Result<()> {
    for people in create_people(servers, "alternating")? {
        let queries = ["SELECT id, mail, at FROM $T", "SELECT id, md5(mail) mail, at FROM $T"];
        for query in queries.iter().cycle().take(6) {
            people.load_query(query)?;
            people.ensure_has(query)?;
        }

        people.load("rows merge; splits 2")?;
        people.load_query(queries[1])?;
        people.ensure_has(queries[1])?;
        people.load_query(queries[1])?.expect_output("rows", 1)?;
    }
    Ok(())
}

fn one_shared_row_is_noticed(servers: &Servers) -> Result<()> {
    for people in create_people(servers, "touching")? {
        let queries =
            ["SELECT * FROM $T WHERE id <= 150", "SELECT id, upper(mail) mail, at FROM $T WHERE id >= 150"];
        for query in queries.iter().cycle().take(6) {
            people.load_query(query)?;
            people.ensure_has(query)?;
        }
    }
    Ok(())
}

fn key_that_becomes_shared_is_noticed(servers: &Servers) -> Result<()> {
    for people in create_people(servers, "converging")? {
        let queries = [
            "SELECT * FROM $T WHERE id % 2 = 0 OR mail LIKE 'both%'",
            "SELECT id, upper(mail) mail, at FROM $T WHERE id % 2 = 1",
        ];
        queries.iter().try_for_each(|query| people.load_query(query).map(drop))?;

        // The later rows take both watermarks past the shared one.
        people.source(
            "UPDATE $T SET mail = 'both@x', at = 400 WHERE id = 9; INSERT INTO $T VALUES (401, 'a', 401), (402, 'b', 402)",
        )?;
        for query in queries.iter().cycle().take(5) {
            people.load_query(query)?;
            people.ensure_has(query)?;
        }
    }
    Ok(())
}

fn added_value_counts_unless_it_names_the_run(servers: &Servers) -> Result<()> {
    for people in create_people(servers, "added")? {
        let load = |region: &str, day: u32| {
            let run_values = r#"run_values {"day": "${run.date}"}"#;
            people.load(&format!("{INCREMENTAL}; add region={region}; add day={day}; {run_values}"))
        };
        for region in ["eu", "emea", "eu"] {
            load(region, 1)?;
            ensure!(people.destination("SELECT DISTINCT region FROM $T")? == region);
        }
        load("eu", 2)?.expect_output("rows", 1)?;

        // Nor does the run's value make the older rows differ, after a merge that has changed nothing else.
        people.load("rows merge")?;
        load("eu", 3)?.expect_output("rows", 1)?;
    }
    Ok(())
}

const HALVES: [&str; 2] = ["SELECT * FROM $T WHERE id % 2 = 0", "SELECT * FROM $T WHERE id % 2 = 1"];

fn separate_keys_stay_incremental(servers: &Servers) -> Result<()> {
    for people in create_people(servers, "separate")? {
        HALVES.iter().try_for_each(|query| people.load_query(query).map(drop))?;

        for round in 1..4 {
            people.source(&format!(
                "UPDATE $T SET mail = 'new', at = {round}000 + id WHERE id IN (1, 2); \
                 INSERT INTO $T SELECT n, 'added', n FROM generate_series({round}010, {round}011) n"
            ))?;
            people.load(&format!("rows merge; query SELECT -{round} AS id"))?;

            for query in HALVES {
                let run = people.load_query(query)?.expect_output("rows", 3)?;
                ensure!(!run.stderr.contains("comparing"), "{run:?}");
                people.ensure_has(query)?;
            }
        }
    }
    Ok(())
}

fn separate_keys_return_to_incremental_loads(servers: &Servers) -> Result<()> {
    for people in create_people(servers, "settling")? {
        people.load("rows replace")?;
        for change in ["SELECT", "DELETE FROM $T WHERE id < 3"] {
            people.source(change)?;
            HALVES.iter().cycle().take(4).try_for_each(|query| people.load_query(query).map(drop))?;

            for query in HALVES {
                let run = people.load_query(query)?.expect_output("rows", 1)?;
                ensure!(!run.stderr.contains("comparing"), "{run:?}");
            }
        }
    }
    Ok(())
}

fn lost_row_is_not_hidden_by_an_append(servers: &Servers) -> Result<()> {
    for people in create_people(servers, "refilled")? {
        people.load(INCREMENTAL)?;
        people.destination("DELETE FROM $T WHERE id = 1")?;
        people.load("rows append; query SELECT 1 AS id, 'other' AS mail")?;
        people.load(INCREMENTAL)?;
        people.ensure_has("TABLE $T")?;
    }
    Ok(())
}

/// The key of an old row changes, and nothing else does.
fn checksum_covers_keys_of_every_type(servers: &Servers) -> Result<()> {
    servers.write("order/mask_key", "secret")?;
    let times = ["'2020-01-01 00:00:00.5'", "'2020-01-02'", "'2020-01-03'", "'2020-01-01 00:00:00.25'"];
    let numbers = ["1.5", "2", "3", "1.50000001"];
    let texts = ["'a'", "'b'", "'c'", "'é'"];

    for (source, route, destination, instant, bytes) in [
        ("a", "pg://a/keyed -> mysql://shop/keyed_copy", "shop", "timestamptz", "bytea"),
        ("shop", "mysql://shop/keyed -> pg://b/keyed_copy", "b", "timestamp(6)", "varbinary(9)"),
    ] {
        for (sql_type, [old, middle, newest, moved], options) in [
            ("date", ["'2020-01-01'", "'2020-01-02'", "'2020-01-03'", "'2019-01-01'"], ""),
            (instant, times, ""),
            ("time(3)", ["'10:00:00.5'", "'11:00:00'", "'12:00:00'", "'10:00:00'"], ""),
            ("decimal(20, 8)", numbers, ""),
            ("double precision", numbers, ""),
            ("char(5)", texts, ""),
            (bytes, texts, ""),
            ("varchar(9)", texts, "mask k; mask_key key"),
        ] {
            let collation = if source == "shop" { "COLLATE utf8mb4_bin" } else { "" };
            servers.sql(destination, "DROP TABLE IF EXISTS keyed_copy")?;
            servers.sql(
                source,
                &format!(
                    "DROP TABLE IF EXISTS keyed; CREATE TABLE keyed (k {sql_type}, flag boolean, at date, PRIMARY KEY (k, flag)) {collation}; \
                     INSERT INTO keyed VALUES ({old}, true, '2021-01-01'), ({middle}, false, '2022-01-01'), \
                         ({newest}, true, '2023-01-01')"
                ),
            )?;
            let load = |rows: u32| {
                let run = servers.copy(route, &format!("{INCREMENTAL}; {options}"), exit::OK, "");
                let run = run.and_then(|run| run.expect_output("rows", rows)?.expect_output("warnings", ""));
                run.map(drop).map_err(|error| error.context(sql_type))
            };
            load(3)?;
            load(1)?;

            for change in [format!("k = {moved}"), "flag = false".to_owned()] {
                servers.sql(source, &format!("UPDATE keyed SET {change} WHERE at = '2021-01-01'"))?;
                load(3)?;
                load(1)?;
            }
            servers.expect(destination, "SELECT count(*) FROM keyed_copy", "5")?;
        }
    }
    Ok(())
}

fn new_mask_is_refused_while_clear_text_remains(servers: &Servers) -> Result<()> {
    for people in create_people(servers, "remaining")? {
        people.load(INCREMENTAL)?;
        people.source("DELETE FROM $T WHERE id <= 2")?;
        for mode in [INCREMENTAL, "rows merge", "rows merge; splits 2"] {
            people.run(
                &format!("{mode}; {MASK}"),
                exit::REJECTED,
                "2 rows that this merge does not write",
            )?;
            people.expect_clear(300)?;
        }

        people.destination("DELETE FROM $T WHERE id <= 2")?;
        people.load(&format!("rows merge; {MASK}"))?;
        people.expect_clear(0)?;

        // Clear text can come back.
        people.load("rows append; query SELECT 1 AS id, 'ann@x' AS mail")?;
        people.run(&format!("rows merge; {MASK}"), exit::REJECTED, "`rows.mode: replace`")?;
        people.load(MASK)?;
        people.load(&format!("{INCREMENTAL}; {MASK}"))?;
        people.expect_clear(0)?;
    }
    Ok(())
}

fn only_one_of_two_regions_is_masked(servers: &Servers) -> Result<()> {
    for people in create_people(servers, "regional")? {
        for rows in [150, 1] {
            people.load_query(HALVES[0])?.expect_output("rows", rows)?;
            people
                .load(&format!("{INCREMENTAL}; {MASK}; query {}", HALVES[1]))?
                .expect_output("rows", rows)?;
            people.expect_clear(150)?;
        }
    }
    Ok(())
}

fn own_earlier_watermark_excuses_no_clear_text(servers: &Servers) -> Result<()> {
    for people in create_people(servers, "restocked")? {
        people.load(INCREMENTAL)?;
        people.source("UPDATE $T SET id = id + 1000, at = at + 1000")?;
        people.run(
            &format!("{INCREMENTAL}; {MASK}"),
            exit::REJECTED,
            "300 rows that this merge does not write",
        )?;
        people.expect_clear(300)?;
    }

    for people in create_people(servers, "respelled")? {
        people.load(INCREMENTAL)?;
        people.source("DELETE FROM $T WHERE id <= 2")?;
        let People { scheme, connection, name, .. } = &people;
        let route = format!("pg://a/public.{name} -> {scheme}://{connection}/{name}");
        servers.copy(
            &route,
            &format!("rows merge; {MASK}"),
            exit::REJECTED,
            "2 rows that this merge does not write",
        )?;
    }
    Ok(())
}

fn truncated_hash_is_told_from_clear_text(servers: &Servers) -> Result<()> {
    for width in [20, 64] {
        for people in create_people(servers, &format!("cut{width}"))? {
            people.destination(&format!(
                "CREATE TABLE $T (id int PRIMARY KEY, mail varchar({width}), at int); INSERT INTO $T VALUES (0, 'ann@x', 0)"
            ))?;
            let options = format!("rows merge; {MASK}; cast mail=truncate");
            people.run(&options, exit::REJECTED, "1 rows that this merge does not write")?;

            people.destination("DELETE FROM $T")?;
            people.load(&options)?.expect_output("rows", 300)?;
            people.expect_clear(0)?;
        }
    }
    Ok(())
}

fn clear_text_that_looks_like_a_hash_is_refused(servers: &Servers) -> Result<()> {
    for (name, sql_type) in [("hex_tokens", "varchar(64)"), ("uuid_tokens", "uuid")] {
        for people in create_people(servers, name)? {
            // MariaDB's type does not accept every 128 bits.
            if sql_type == "uuid" && people.scheme == "mysql" {
                continue;
            }

            people
                .source(&format!("ALTER TABLE $T ALTER mail TYPE {sql_type} USING md5(mail)::{sql_type}"))?;
            people.load(INCREMENTAL)?;
            people.source("DELETE FROM $T WHERE id <= 2")?;
            for mode in [INCREMENTAL, "rows merge"] {
                people.run(
                    &format!("{mode}; {MASK}"),
                    exit::REJECTED,
                    "2 rows that this merge does not write",
                )?;
                people.ensure_has("TABLE $T")?;
            }

            people.destination("DELETE FROM $T WHERE id <= 2")?;
            people.load(&format!("{INCREMENTAL}; {MASK}"))?.expect_output("rows", 298)?;
        }
    }
    Ok(())
}

fn new_mask_key_is_refused_while_old_hashes_remain(servers: &Servers) -> Result<()> {
    let masked = format!("{INCREMENTAL}; {MASK}");
    for people in create_people(servers, "rekeyed")? {
        servers.write("order/mask_key", "first")?;
        people.load(&masked)?;
        people.source("DELETE FROM $T WHERE id <= 2")?;
        people.load(&masked)?;

        servers.write("order/mask_key", "second")?;
        people.run(
            &masked,
            exit::REJECTED,
            "2 rows that this merge does not write have hashes of another",
        )?;

        // Rows without a value make no mixture.
        people.destination("UPDATE $T SET mail = NULL WHERE id <= 2")?;
        people.load(&masked)?.expect_output("rows", 298)?;
    }

    for people in create_people(servers, "doubled")? {
        let merge = format!("rows merge; {MASK}");
        people.source("ALTER TABLE $T DROP id; ALTER TABLE $T ADD PRIMARY KEY (mail)")?;
        servers.write("order/mask_key", "first")?;
        people.load(&merge)?;

        servers.write("order/mask_key", "second")?;
        people.run(&merge, exit::REJECTED, "`rows.mode: replace`")?;
        ensure!(people.destination("SELECT count(*) FROM $T")? == "300");

        people.load(&format!("rows replace; {MASK}"))?;
        people.load(&merge)?;
        ensure!(people.destination("SELECT count(*) FROM $T")? == "300");
    }
    servers.write("order/mask_key", "secret")
}

fn partition_and_its_parent_notice_each_other(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE tiered (id int PRIMARY KEY, mail text, at int); \
         INSERT INTO tiered SELECT n, 'own', n FROM generate_series(1, 20) n",
    )?;
    servers.sql(
        "b",
        "CREATE TABLE tiered (id int PRIMARY KEY, mail text, at int) PARTITION BY RANGE (id); \
         CREATE TABLE tier PARTITION OF tiered DEFAULT",
    )?;

    for (own, other) in [("tiered", "tier"), ("tier", "tiered")] {
        let load = || servers.copy(&format!("pg://a/tiered -> pg://b/{own}"), INCREMENTAL, exit::OK, "");
        load()?;
        for mode in ["merge", "replace"] {
            let options = format!("rows {mode}; query SELECT id, 'other' AS mail, at FROM tiered");
            servers.copy(&format!("pg://a -> pg://b/{other}"), &options, exit::OK, "")?;
            load()?;
            servers.expect("b", "SELECT count(*) FROM tiered WHERE mail = 'own'", "20")?;
            load()?.expect_output("rows", 1)?;
        }
    }
    Ok(())
}

fn account_that_cannot_announce_a_load_is_refused(servers: &Servers) -> Result<()> {
    const WRITE: &str = "GRANT SELECT, INSERT, UPDATE, DELETE ON";
    for people in create_people(servers, "guarded")? {
        let People { scheme, connection, name, .. } = &people;
        let (port, user) = match *scheme {
            "pg" => (servers.0.postgres.port, "CREATE ROLE deputy LOGIN"),
            _ => (
                servers.0.mariadb.port,
                "CREATE USER deputy IDENTIFIED BY 'x'; GRANT SELECT, CREATE TEMPORARY TABLES ON shop.* TO deputy",
            ),
        };
        let settings =
            format!("kind={scheme}\nendpoint=127.0.0.1:{port}/{connection}\naccount=deputy\n\nx\n");
        servers.write("order/deputy.connection", &settings)?;

        people.load(INCREMENTAL)?;
        people.destination(&format!(
            "{user}; CREATE TABLE unguarded (id int PRIMARY KEY, mail varchar(64)); \
             {WRITE} $T TO deputy; {WRITE} unguarded TO deputy"
        ))?;
        let load = |table: &str, mode: &str, code: i32, text: &str| {
            let options = format!("rows {mode}; query SELECT 1 AS id, 'other' AS mail");
            servers.copy(&format!("pg://a -> {scheme}://deputy/{table}"), &options, code, text)
        };

        for mode in ["replace", "merge"] {
            load("unguarded", mode, exit::OK, "")?;
            load(name, mode, exit::ACCESS_DENIED, "on `berth_checkpoints`")?;
            people.ensure_has("TABLE $T")?;
        }

        people.destination(&format!("{WRITE} berth_checkpoints TO deputy"))?;
        load(name, "merge", exit::OK, "")?;
        people.load(INCREMENTAL)?;
        people.ensure_has("TABLE $T")?;
    }
    Ok(())
}
