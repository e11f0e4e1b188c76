//! Copies of whole schemas, with their keys, indexes and foreign keys.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL. `servers.expect(connection, query, rows)` checks a result, with `;` between rows and `|` between
//! values. The output `files` counts tables, and `skipped` the definitions that were not copied.

use anyhow::{Result, ensure};

use super::{Case, Servers, run_cases};
use crate::support::{exit, wait_for};

pub(super) const CASES: &[Case] = &[
    postgres_keeps_its_own_definitions,
    schema_goes_to_mariadb_and_back,
    violation_changes_no_table,
    what_the_source_has_dropped_is_named,
    all_tables_are_from_one_snapshot,
];

#[test]
fn schema_is_copied_with_its_constraints() -> Result<()> {
    run_cases(CASES)
}

/// A cycle of foreign keys, one to the same table, one to a unique text column, and one with two columns.
///
/// The four tables have five rows: two customers, and one row each in `orders`, `lines` and `log`.
const SHOP: &str = "CREATE TABLE customers (id serial PRIMARY KEY, mail text UNIQUE, boss int REFERENCES customers, \
        favorite int, note text, CHECK (id > 0)); \
    CREATE TABLE orders (id int PRIMARY KEY, mail text REFERENCES customers (mail) ON DELETE CASCADE, day date, UNIQUE (day, id)); \
    CREATE TABLE lines (order_id int, day date, CONSTRAINT placed FOREIGN KEY (day, order_id) REFERENCES orders (day, id) DEFERRABLE); \
    CREATE TABLE log (at int) PARTITION BY RANGE (at); CREATE TABLE log_all PARTITION OF log DEFAULT; \
    CREATE INDEX by_note ON customers (note, id DESC); CREATE INDEX by_lower ON customers (lower(mail)) WHERE id > 1; \
    CREATE VIEW recent AS TABLE orders; \
    INSERT INTO customers VALUES (1, 'a@x', 2, 10, 'n'), (2, 'b@x', NULL, NULL, NULL); \
    INSERT INTO orders VALUES (10, 'a@x', '2026-01-31'); INSERT INTO lines VALUES (10, '2026-01-31'); INSERT INTO log VALUES (1); \
    ALTER TABLE customers ADD FOREIGN KEY (favorite) REFERENCES orders ON UPDATE SET NULL";

fn create_shop(servers: &Servers, schema: &str) -> Result<String> {
    servers.sql("a", &format!("CREATE SCHEMA {schema}; SET search_path = {schema}; {SHOP}"))
}

fn postgres_keeps_its_own_definitions(servers: &Servers) -> Result<()> {
    create_shop(servers, "own")?;
    let definitions = |connection| {
        servers.sql(
            connection,
            "SELECT indexdef FROM pg_indexes WHERE schemaname = 'own' UNION ALL SELECT conname || pg_get_constraintdef(oid) \
             FROM pg_constraint WHERE connamespace = 'own'::regnamespace AND contype <> 'c' ORDER BY 1",
        )
    };
    let copy = |options, code, text| servers.copy("pg://a/own.* -> pg://b/own.*", options, code, text);
    copy("exact true", exit::REJECTED, "cannot make an exact copy")?;
    copy("only plan", exit::OK, "5 rows would be read")?;

    // The first round creates the tables, and the second replaces their rows. Each then adds a row to the
    // source's `log`, so that only this table differs afterwards.
    for rows in ["5 rows written", "6 rows written"] {
        let run = copy("verify read_back", exit::OK, rows)?.expect_output("files", 4)?;
        for skipped in
            ["view `recent`", "check constraint", "for `id` of `customers`", "partitioning of `log`"]
        {
            ensure!(run.stderr.contains(skipped), "{skipped}: {run:?}");
        }
        run.expect_output("skipped", 4)?;
        ensure!(definitions("a")? == definitions("b")?, "{}", definitions("b")?);
        servers.sql("a", "INSERT INTO own.log VALUES (2)")?;
    }
    copy("only verify; exclude log", exit::OK, "verified: 4 rows")?;
    copy("only verify", exit::REJECTED, "table `log`")?;

    // This selects `lines` and `orders`.
    let some = "include [col]*; exclude customers; exclude log";
    servers.copy(
        "pg://a/own.* -> pg://a/part.*",
        some,
        exit::OK,
        "the table `customers` that it references is not copied",
    )?;
    servers.expect(
        "a",
        "SELECT tablename FROM pg_tables WHERE schemaname = 'part' ORDER BY 1",
        "lines;orders",
    )?;

    // `reader` is another connection to `a`. Berth's own bookkeeping tables are never copied.
    servers.copy("pg://a/public.* -> pg://reader/*", "", exit::INVALID, "they are the same")?;
    servers.sql("a", "CREATE SCHEMA \"none\"; CREATE TABLE \"none\".berth_sql_receipts AS SELECT 1 AS n")?;
    servers.copy("pg://a/none.* -> pg://b/none.*", "", exit::NOT_FOUND, "it has no tables")?;
    servers.copy("pg://a/own.* -> pg://b/t", "", exit::INVALID, "both sides must be schemas").map(drop)
}

fn schema_goes_to_mariadb_and_back(servers: &Servers) -> Result<()> {
    create_shop(servers, "trip")?;

    // Five definitions are skipped: the view, the check constraint, the default of `customers.id`, the
    // partitioning, and the expression index.
    for _rerun in 0..2 {
        servers
            .copy(
                "pg://a/trip.* -> mysql://shop/trip.*",
                "types log.at=bigint",
                exit::OK,
                "skipped index `by_lower`",
            )?
            .expect(exit::OK, "altered foreign key `placed`")?
            .expect_output("skipped", 5)?;
        servers.copy(
            "mysql://shop/trip.* -> mysql://shop/twin.*",
            "exact true",
            exit::OK,
            "5 rows written",
        )?;
        servers.copy("mysql://shop/twin.* -> pg://b/trip.*", "exact true", exit::OK, "5 rows written")?;
    }
    let create = |schema| {
        let show = format!("USE {schema}; SHOW CREATE TABLE orders; SHOW CREATE TABLE `lines`");
        // MySQL repeats the character set of a column whose collation was given explicitly.
        servers.sql("shop", &show).map(|text| text.replace(" CHARACTER SET utf8mb4 COLLATE", " COLLATE"))
    };
    ensure!(create("trip")? == create("twin")?, "{}\n{}", create("trip")?, create("twin")?);
    let keys = "SELECT replace(pg_get_constraintdef(oid), ' DEFERRABLE', '') FROM pg_constraint \
                WHERE connamespace = 'trip'::regnamespace AND contype IN ('p', 'f') ORDER BY 1";
    let restricted =
        |text: String| text.replace(" ON UPDATE RESTRICT", "").replace(" ON DELETE RESTRICT", "");
    ensure!(servers.sql("a", keys)? == restricted(servers.sql("b", keys)?), "{}", servers.sql("b", keys)?);
    let indexes = "SELECT count(*) FROM pg_indexes WHERE schemaname = 'trip' AND indexdef ~ \
                   'UNIQUE.*[(](mail|day, id)[)]|[(]note, id DESC[)]'";
    servers.expect("b", indexes, "3")?;
    servers.expect("b", "SELECT id, mail, pg_typeof(at) FROM trip.orders, trip.log", "10|a@x|bigint")?;

    // PostgreSQL gets none of these four: the full-text index, the view, the trigger and the default. The
    // twin does get the index, without which `MATCH` would fail.
    servers.sql(
        "shop",
        "USE trip; CREATE FULLTEXT INDEX words ON customers (note); CREATE VIEW recent AS SELECT 1; \
         CREATE TRIGGER stamp BEFORE INSERT ON log FOR EACH ROW SET NEW.at = 0; CREATE TABLE old (n int DEFAULT 1) ENGINE = MyISAM",
    )?;
    let run = servers.copy("mysql://shop/trip.* -> pg://b/trip.*", "", exit::OK, "because it uses MyISAM")?;
    run.expect(exit::OK, "trigger `stamp`")?
        .expect(exit::OK, "index `words`")?
        .expect_output("skipped", 4)?;
    servers
        .copy("mysql://shop/trip.* -> mysql://shop/twin.*", "", exit::OK, "")?
        .expect_output("skipped", 3)?;
    servers.expect("shop", "SELECT count(*) FROM twin.customers WHERE MATCH (note) AGAINST ('word')", "0")
}

fn violation_changes_no_table(servers: &Servers) -> Result<()> {
    for (connection, scheme) in [("b", "pg"), ("shop", "mysql")] {
        let name = format!("kept_{scheme}");
        create_shop(servers, &name)?;
        let locations = format!("pg://a/{name}.* -> {scheme}://{connection}/{name}.*");
        servers.copy(&locations, "", exit::OK, "")?;

        // A table outside the copy references order 10. Replacing the orders must not cascade to it.
        servers.sql(
            connection,
            &format!(
                "CREATE TABLE {name}.notes (id int, FOREIGN KEY (id) REFERENCES {name}.orders (id) ON DELETE CASCADE); \
                 INSERT INTO {name}.notes VALUES (10)"
            ),
        )?;
        servers.copy(&locations, "", exit::OK, "")?;

        // Without that order, the copy fails as a whole: two customers and one note remain, and no table is
        // added.
        servers.sql("a", &format!("TRUNCATE {name}.orders CASCADE; CREATE TABLE {name}.added (n int)"))?;
        servers.copy(&locations, "", exit::REJECTED, "foreign key")?;
        servers.expect(connection, &format!("SELECT count(*) FROM {name}.customers, {name}.notes"), "2")?;
        ensure!(servers.sql(connection, &format!("SELECT n FROM {name}.added")).is_err());
    }
    Ok(())
}

fn all_tables_are_from_one_snapshot(servers: &Servers) -> Result<()> {
    for (connection, scheme) in [("a", "pg"), ("shop", "mysql")] {
        let numbers = servers.numbers(connection, 5000);
        let name = format!("busy_{scheme}");
        servers.sql(
            connection,
            &format!(
                "CREATE SCHEMA {name}; CREATE TABLE {name}.a (id int PRIMARY KEY, pad text); \
                 CREATE TABLE {name}.b (id int, FOREIGN KEY (id) REFERENCES {name}.a (id)); \
                 INSERT INTO {name}.a SELECT seq, repeat('x', 200) FROM {numbers}"
            ),
        )?;

        // At this rate, the 1 MB of table `a` take about four seconds. Rows that are inserted meanwhile must
        // reach neither copy, not even that of `b`.
        let spec = format!("from {scheme}://{connection}/{name}.*\nto pg://b/{name}.*\nmax_rate 250000\n");
        let mut copy = servers.0.command(&spec)?.spawn()?;
        let changed =
            wait_for("the tables", || servers.sql("b", &format!("SELECT '{name}.b'::regclass")).ok())
                .and_then(|_| {
                    servers.sql(
                        connection,
                        &format!("INSERT INTO {name}.a VALUES (0, ''); INSERT INTO {name}.b VALUES (0)"),
                    )
                });
        ensure!(copy.wait()?.success());
        changed?;
        servers.expect(
            "b",
            &format!("SELECT count(*) FROM {name}.a UNION ALL SELECT count(*) FROM {name}.b"),
            "5000;0",
        )?;
    }
    Ok(())
}

fn what_the_source_has_dropped_is_named(servers: &Servers) -> Result<()> {
    for (connection, to, drop_index) in [
        ("b", "pg://b/aged.*", "DROP INDEX aged.by_mail"),
        ("shop", "mysql://shop/aged.*", "DROP INDEX mail ON aged.users"),
    ] {
        servers.sql(
            "a",
            "DROP SCHEMA IF EXISTS aged CASCADE; CREATE SCHEMA aged; SET search_path = aged; \
             CREATE TABLE users (id int PRIMARY KEY, mail text, org int); CREATE UNIQUE INDEX by_mail ON users (mail); \
             CREATE TABLE posts (author int REFERENCES users); CREATE TABLE gone (id int); \
             INSERT INTO users VALUES (1, 'a@x', 1)",
        )?;
        let copy = |options, code, text| servers.copy(&format!("pg://a/aged.* -> {to}"), options, code, text);
        copy("exact true", exit::OK, "")?;

        servers.sql(
            "a",
            "SET search_path = aged; DROP TABLE gone; DROP INDEX by_mail; \
             CREATE UNIQUE INDEX by_both ON users (mail, org); INSERT INTO users VALUES (2, 'a@x', 2)",
        )?;
        copy("", exit::REJECTED, "the source no longer has the unique index")?;

        servers.sql(connection, drop_index)?;
        copy("", exit::OK, "table `gone` is kept at the destination")?;
        copy("exact true", exit::OK, "table `gone` is kept at the destination")?;
        ensure!(!copy("exclude gone", exit::OK, "2 rows")?.stderr.contains("is kept"));

        servers.sql(
            "a",
            "ALTER TABLE aged.posts DROP CONSTRAINT posts_author_fkey; INSERT INTO aged.posts VALUES (9)",
        )?;
        copy("", exit::REJECTED, "the source no longer has the foreign key")?;
    }
    Ok(())
}
