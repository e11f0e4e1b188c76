//! A value arrives as it is, or the spec has a cast for it.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL. `servers.expect(connection, query, rows)` checks a result, with `;` between rows and `|` between
//! values. `exact true` fails a transfer that would skip or alter anything.

use std::process::Command;

use anyhow::{Result, ensure};

use super::{Case, Servers, run_cases};
use crate::support::{exit, stdout_of};

pub(super) const CASES: &[Case] = &[
    widened_source_column_needs_a_cast,
    narrower_types_fail_in_both_databases,
    ambiguous_dates_need_a_format,
    bits_and_bytes_are_not_reinterpreted,
    postgres_does_not_guess_or_round_its_own_types,
    mariadb_values_have_rules,
    postgres_types_have_default_mappings,
    new_columns_are_added_ignored_or_refused,
    lookup_matches_like_a_join,
    mask_is_a_keyed_hash,
    verification_compares_values_between_databases,
];

#[test]
fn values_are_kept_or_cast() -> Result<()> {
    run_cases(CASES)
}

fn widened_source_column_needs_a_cast(servers: &Servers) -> Result<()> {
    let route = "pg://a/p -> pg://b/p";
    servers
        .sql("a", "CREATE TABLE p (id int PRIMARY KEY, rate numeric(8,2)); INSERT INTO p VALUES (1, 1.5)")?;
    servers.copy(route, "", exit::OK, "1 rows")?;

    // The new value does not fit the copy's two decimal places. None of these loads may change the table.
    servers.sql("a", "ALTER TABLE p ALTER rate TYPE numeric(12,6); INSERT INTO p VALUES (2, 0.004321)")?;
    servers.copy(route, "verify read_back", exit::REJECTED, "`rate` from numeric(12,6) to numeric(8,2)")?;
    servers.copy(route, "cast rate=round; exact true", exit::REJECTED, "cannot make an exact copy")?;
    servers.copy(route, "cast rat=round", exit::INVALID, "cannot cast column `rat`")?;
    servers.copy(route, "cast rate=strip_nul", exit::INVALID, "does not apply")?;
    servers.expect("b", "TABLE p", "1|1.50")?;

    // The two remedies are to skip the row and to round it.
    servers.copy(route, "bad_rows 1; verify read_back", exit::OK, "1 skipped")?;
    ensure!(servers.read("bad-rows.csv")?.contains("2,0.004321,"));
    servers
        .copy(route, "cast rate=round; verify read_back", exit::OK, "and read back")?
        .expect_output("altered", 1)?;
    servers.expect("b", "TABLE p ORDER BY id", "1|1.50;2|0.00")
}

fn narrower_types_fail_in_both_databases(servers: &Servers) -> Result<()> {
    // Columns: the source value, the narrower type in each database, the cast that permits the loss, and the
    // value that is then stored.
    for (value, postgres, mariadb, cast, stored) in [
        (
            "timestamp '2026-01-31 23:59:59.999999'",
            "timestamp(0)",
            "datetime",
            "truncate",
            "2026-01-31 23:59:59",
        ),
        ("timestamptz '2026-01-31 23:00+00'", "date", "date", "truncate,zone=+02:00", "2026-02-01"),
        ("float8 '2.0000000001'", "real", "float", "round", "2"),
        ("text '007'", "int", "int", "round", "7"),
        ("2.5", "int", "int", "round", "3"),
        ("text 'ab  '", "varchar(2)", "varchar(2)", "truncate", "ab"),
    ] {
        for (connection, to, sql_type) in [("b", "pg://b/n", postgres), ("shop", "mysql://shop/n", mariadb)] {
            servers.sql(connection, &format!("DROP TABLE IF EXISTS n; CREATE TABLE n (v {sql_type})"))?;
            let route = format!("pg://a -> {to}");
            let query = format!("query SELECT {value} AS v");
            servers.copy(&route, &query, exit::REJECTED, "cannot convert column `v`")?;
            servers.copy(
                &route,
                &format!("{query}; cast v={cast}; verify read_back"),
                exit::OK,
                "1 altered",
            )?;
            servers.expect(connection, "SELECT v FROM n", stored)?;
        }
    }
    for (value, sql_type, error) in [
        ("interval '36 hours'", "interval day", "may lose its smaller units"),
        ("timestamp '2026-01-31 10:00'", "timetz", "would lose its date"),
        ("text '1,5'", "money", "is not a number"),
    ] {
        servers.copy(
            "pg://a -> pg://b/native",
            &format!("query SELECT {value} AS v; types v={sql_type}"),
            exit::REJECTED,
            error,
        )?;
    }
    Ok(())
}

fn ambiguous_dates_need_a_format(servers: &Servers) -> Result<()> {
    servers.write("days.csv", "at\n03/04/2026\n")?;
    for (connection, to, sql_type) in
        [("b", "pg://b/days", "timestamp"), ("shop", "mysql://shop/days", "datetime")]
    {
        let route = format!("days.csv -> {to}");
        let options = format!("types at={sql_type}");
        servers.copy(&route, &options, exit::REJECTED, "format=FORMAT")?;
        servers.copy(
            &route,
            &format!("{options}; cast at=format=%d/%m/%Y; verify read_back"),
            exit::OK,
            "1 rows",
        )?;
        let short = format!("query SELECT '03/04/26' AS at; {options}; cast at=format=%d/%m/%Y");
        servers.copy(&format!("pg://a -> {to}"), &short, exit::REJECTED, "does not match the `format`")?;
        servers.expect(connection, "SELECT at FROM days", "2026-04-03 00:00:00")?;
    }
    Ok(())
}

fn bits_and_bytes_are_not_reinterpreted(servers: &Servers) -> Result<()> {
    servers.sql("shop", "CREATE TABLE bits (v bit(8), raw varbinary(9))")?;
    servers.write("bits.csv", "v,raw\n00000101,hello\n")?;
    for (from, query) in [("pg://a", "query SELECT 5::bit(8) AS v"), ("bits.csv", "")] {
        servers.copy(
            &format!("{from} -> mysql://shop/bits"),
            &format!("verify read_back; {query}"),
            exit::OK,
            "1 rows",
        )?;
        servers.expect("shop", "SELECT v + 0 FROM bits", "5")?;
    }
    let route = "mysql://shop/bits -> pg://b/bits";
    servers.copy(route, "types v=varbit; types raw=text; verify read_back", exit::OK, "1 rows")?;
    servers.expect("b", "TABLE bits", "00000101|hello")?;
    servers.sql("shop", "UPDATE bits SET raw = X'ff'")?;
    servers.copy(route, "", exit::REJECTED, "is not text in UTF-8")?;
    servers
        .copy(
            "pg://a -> mysql://shop/bits",
            "query SELECT B'101' AS v",
            exit::REJECTED,
            "another number of bits",
        )
        .map(drop)
}

fn postgres_does_not_guess_or_round_its_own_types(servers: &Servers) -> Result<()> {
    for (connection, sql_type) in [("a", "numeric"), ("b", "numeric(4,1)")] {
        let same = "CREATE TYPE same AS (n int, during daterange)";
        servers.sql(
            connection,
            &format!("CREATE TYPE amount AS (n {sql_type}); CREATE TYPE nest AS (a amount[]); {same}"),
        )?;
    }

    // `Ok` has the stored value, and `Err` a part of the error. `amount`, and with it `nest`, is defined
    // differently in the two databases.
    for (value, sql_type, outcome) in [
        ("ROW(1.25)::amount", "amount", Err("another definition")),
        ("ARRAY[ROW(ARRAY[ROW(1.25)::amount])::nest]", "nest[]", Err("another definition")),
        ("ROW(1, 'empty')::same", "same", Ok("(1,empty)")),
        ("tstzrange('2026-01-31 01:00Z', '2026-01-31 02:00Z')", "daterange", Err("another definition")),
        ("text '[03/04/2026,)'", "daterange", Err("has a bound")),
        ("text '[2026-04-03 10:00,)'", "tstzrange", Err("has a bound")),
        ("text '[2026-04-03,)'", "daterange", Ok("[2026-04-03,)")),
        ("time '10:00'", "timetz", Err("with an offset")),
        ("text '-1'", "oid", Err("out of range")),
        ("5::bit(8)", "int", Err("is a bit string")),
        ("101", "varbit", Err("is not a bit string")),
    ] {
        servers.sql("b", &format!("DROP TABLE IF EXISTS own; CREATE TABLE own (v {sql_type})"))?;
        let (code, text) = outcome.map_or_else(|error| (exit::REJECTED, error), |_| (exit::OK, "1 rows"));
        servers.copy("pg://a -> pg://b/own", &format!("query SELECT {value} AS v"), code, text)?;
        servers.expect("b", "TABLE own", outcome.unwrap_or_default())?;
    }
    Ok(())
}

fn mariadb_values_have_rules(servers: &Servers) -> Result<()> {
    servers.sql(
        "shop",
        "SET sql_mode = ''; CREATE TABLE odd (day date NOT NULL, flag tinyint(1), level tinyint(1), note text); \
         INSERT INTO odd VALUES ('0000-00-00', 2, 2, concat('a', char(0), 'b'))",
    )?;
    let route = "mysql://shop/odd -> pg://b/odd";
    let mut options = "verify read_back".to_owned();

    // Each remedy uncovers the next error. The three casts alter a value each, but the wider type does not.
    for (error, remedy) in [
        ("zero date", "cast day=zero_date_to_null"),
        ("`flag`", "cast flag=nonzero_is_true"),
        ("`level`", "types level=smallint"),
        ("NUL character", "cast note=strip_nul"),
    ] {
        servers.copy(route, &options, exit::REJECTED, error)?;
        options = format!("{options}; {remedy}");
    }
    servers.copy(route, &options, exit::OK, "3 altered")?;
    servers.copy(route, "types level=text", exit::INVALID, "has it as smallint")?;
    servers.expect("b", "TABLE odd", "NULL|t|2|ab")
}

fn postgres_types_have_default_mappings(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TYPE mood AS ENUM ('ok'); CREATE DOMAIN price AS numeric(6,2); \
         CREATE TABLE kinds (k text PRIMARY KEY, c char(3), n numeric, e mood, d price, l int[], i inet, v interval, m mood[]); \
         INSERT INTO kinds VALUES ('k', 'DE', 1.25, 'ok', 3.5, '{1,NULL}', '10.0.0.0/8', '1 day', '{ok}')",
    )?;
    servers.copy("pg://a/kinds -> pg://b/kinds", "verify read_back", exit::OK, "and read back")?;
    servers.expect("b", "TABLE kinds", "k|DE |1.25|ok|3.50|{1,NULL}|10.0.0.0/8|1 day|{ok}")?;
    servers.copy("pg://a/kinds -> mysql://shop/kinds", "verify read_back", exit::OK, "and read back")?;
    servers.expect(
        "shop",
        "SELECT k, c, n = 1.25, e, d, replace(l, ' ', ''), i, v, m FROM kinds",
        r#"k|DE|1|ok|3.50|[1,null]|10.0.0.0/8|1 day|["ok"]"#,
    )?;
    servers.sql("a", "ALTER TABLE kinds DROP m")?;

    // Equal types must use the faster binary `COPY`. The column's default records the statement that loads
    // it.
    servers.sql(
        "b",
        "CREATE TABLE unparsed AS SELECT k, c, n, e, d, l, i, v FROM kinds WITH NO DATA; \
         ALTER TABLE unparsed ADD statement text DEFAULT current_query()",
    )?;
    servers.copy("pg://a/kinds -> pg://b/unparsed", "verify read_back", exit::OK, "and read back")?;
    servers.expect("b", "SELECT e, d, statement LIKE '%binary%' FROM unparsed", "ok|3.50|t")
}

fn new_columns_are_added_ignored_or_refused(servers: &Servers) -> Result<()> {
    servers.sql("a", "CREATE TABLE grown (id int, extra text); INSERT INTO grown VALUES (1, 'x')")?;
    for (connection, route) in
        [("b", "pg://a/grown -> pg://b/grown"), ("shop", "pg://a/grown -> mysql://shop/grown")]
    {
        servers.sql(connection, "CREATE TABLE grown (id int)")?;
        servers.copy(route, "", exit::INVALID, "no column `extra`")?;
        servers.copy(route, "new_columns ignore", exit::OK, "skipped column `extra`")?;
        servers.copy(route, "only verify", exit::REJECTED, "no column `extra`")?;
        servers.copy(route, "new_columns add", exit::OK, "1 rows")?;
        servers.expect(connection, "SELECT * FROM grown", "1|x")?;
    }
    Ok(())
}

fn lookup_matches_like_a_join(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE TABLE visits (cc char(3)); INSERT INTO visits VALUES ('DE'), ('XX'), (NULL); \
         CREATE TABLE countries (cc varchar(3), country text); INSERT INTO countries VALUES ('DE', 'Germany')",
    )?;
    let route = "pg://a/visits -> pg://b/visits";
    let options = "lookup pg://a/countries; by cc; take country";
    servers.copy(route, options, exit::OK, "`cc` has no match")?.expect_output("altered", 1)?;
    servers.expect("b", "SELECT country FROM visits ORDER BY cc", "Germany;NULL;NULL")?;
    servers.sql("a", "INSERT INTO countries VALUES ('DE', 'Denmark')")?;
    servers.copy(route, options, exit::REJECTED, "the key `DE` has several rows").map(drop)
}

fn mask_is_a_keyed_hash(servers: &Servers) -> Result<()> {
    let route = "pg://a -> pg://b/masked";
    let options = "query SELECT 'a@b' AS mail; mask mail";
    servers.copy(route, options, exit::INVALID, "`mask_key`")?;
    servers.write("order/mask_key", "secret\n")?;
    servers.copy(route, &format!("{options}; mask_key key"), exit::OK, "1 rows")?;
    let script = "import hmac; print(hmac.new(b'secret', b'a@b', 'sha256').hexdigest()[:32])";
    servers.expect("b", "TABLE masked", stdout_of(Command::new("python3").args(["-c", script]))?.trim())
}

fn verification_compares_values_between_databases(servers: &Servers) -> Result<()> {
    servers.sql("a", "CREATE TABLE v (id int PRIMARY KEY, x numeric, at timestamptz); INSERT INTO v VALUES (1, 1.5, now())")?;
    let route = "pg://a/v -> mysql://shop/v";
    let version =
        servers.copy(route, "verify read_back", exit::OK, "and read back")?.output("data_version").to_owned();
    let unchanged = format!("only verify; data_version {version}");
    servers.copy(route, &unchanged, exit::OK, "verified: 1 rows")?;

    // An extra row at the destination is a difference for `replace`, but not for `merge`. A changed value is
    // one even for `merge`.
    servers.sql("shop", "INSERT INTO v (id) VALUES (2)")?;
    servers.copy(route, "only verify", exit::REJECTED, "1 are only in the destination")?;
    servers.copy(route, "only verify; rows merge", exit::OK, "verified: 1 rows")?;
    servers.sql("shop", "DELETE FROM v WHERE id = 2; UPDATE v SET x = 1.500001")?;
    servers.copy(
        route,
        "only verify; rows merge",
        exit::REJECTED,
        "1 rows are missing or have other values",
    )?;
    servers.copy(route, &unchanged, exit::REJECTED, "changed since the transfer")?;

    // Reading back precedes the commit.
    servers.sql("shop", "CREATE TRIGGER bend BEFORE INSERT ON v FOR EACH ROW SET NEW.x = 0")?;
    servers.write("v.csv", "id,x\n5,1\n")?;
    servers.copy("v.csv -> mysql://shop/v", "verify read_back", exit::REJECTED, "does not match")?;
    servers.copy("v.csv -> mysql://shop/v", "only plan", exit::OK, "1 rows would be read")?;
    servers.expect("shop", "SELECT id FROM v", "1")?;
    servers.copy("pg://a/v -> export.csv", "verify read_back", exit::OK, "and read back").map(drop)
}
