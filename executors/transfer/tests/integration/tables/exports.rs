//! An export counts its rows, and `read_back` compares the values in the file with the source.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL.

use anyhow::{Result, ensure};

use super::{Case, Servers, run_cases};
use crate::support::exit;

const READ_BACK: &str = "verify read_back";

pub(super) const CASES: &[Case] =
    &[every_format_matches_its_source, unusual_tables_match, other_values_are_not_published];

#[test]
fn exports_are_counted_and_read_back() -> Result<()> {
    run_cases(CASES)
}

fn every_format_matches_its_source(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        r#"CREATE TABLE t (s text, n numeric, f float8, b bool, y bytea, j json, l text[], m jsonb[], z timestamptz);
           INSERT INTO t VALUES
             (E'a,"b"\nc', 1.50, 'NaN', true, '\x00ff', E'{"a":\n1}', '{"x,y",NULL}', ARRAY['{"a":1}'::jsonb], now()),
             ('', 'NaN', 1e300, false, '', 'null', '[0:0]={a}', '{}', '0044-03-15 12:00+00 BC'),
             ('NULL', 0, 0, NULL, NULL, '"s"', '{}', NULL, '12000-01-01 00:00+00'),
             (NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL)"#,
    )?;
    for (file, options) in [
        ("t.csv", "verify none"),
        ("t.csv.gz", READ_BACK),
        ("t.tsv", READ_BACK),
        ("t.json", READ_BACK),
        ("t.ndjson.zst", READ_BACK),
        ("some.csv", "verify read_back; csv.columns z; csv.columns s; csv.header false; csv.null NULL"),
        ("renamed.csv", "verify read_back; rename s=text; drop n; csv.encoding utf-16le"),
    ] {
        servers
            .copy(&format!("pg://a/t -> {file}"), options, exit::OK, "complete: 4 rows")?
            .expect_output("rows", 4)?;
    }
    Ok(())
}

fn unusual_tables_match(servers: &Servers) -> Result<()> {
    servers
        .sql("shop", "SET sql_mode = ''; CREATE TABLE z (at datetime); INSERT INTO z VALUES (0), (NULL)")?;
    for file in ["u.csv", "u.ndjson", "u.json"] {
        servers.copy(&format!("mysql://shop/z -> {file}"), READ_BACK, exit::OK, "complete: 2 rows")?;
        let options = format!("{READ_BACK}; query SELECT 1 AS \"a|b\" WHERE false");
        servers
            .copy(&format!("pg://a -> {file}"), &options, exit::OK, "complete: 0 rows")?
            .expect_output("skipped", 0)?;
    }
    Ok(())
}

fn other_values_are_not_published(servers: &Servers) -> Result<()> {
    for file in ["varying.csv", "varying.json"] {
        // Reading back runs the query again, and so gets a value other than the exported one.
        let options = format!("{READ_BACK}; query SELECT random() AS x");
        servers.copy(
            &format!("pg://a -> {file}"),
            &options,
            exit::REJECTED,
            "1 rows are missing or have other values",
        )?;
        ensure!(servers.read(file).is_err(), "{file} was published");
    }
    Ok(())
}
