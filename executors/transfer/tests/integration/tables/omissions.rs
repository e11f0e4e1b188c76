//! What a source holds besides its plain rows is copied, reported or refused, but never left out silently.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL. `servers.expect(connection, query, rows)` checks a result, with `;` between rows and `|` between
//! values. `exact true` fails a transfer that would skip or alter anything.

use anyhow::Result;

use super::{Case, Servers, run_cases};
use crate::support::exit;

pub(super) const CASES: &[Case] = &[
    parent_includes_the_rows_of_its_descendants,
    empty_parent_exports_the_rows_of_its_children,
    schema_copy_has_each_inherited_row_once,
    large_objects_are_reported,
    table_formats_are_refused,
    ordinary_metadata_is_not_a_table_format,
    constraints_are_reported_when_the_table_is_created,
];

#[test]
fn nothing_is_omitted_silently() -> Result<()> {
    run_cases(CASES)
}

/// Creates a schema in which `parent` has the ID 1, its child 2 to 90, and its grandchild 91 to 100.
fn create_family(servers: &Servers, connection: &str, schema: &str) -> Result<()> {
    let statements = format!(
        "CREATE SCHEMA {schema}; SET search_path = {schema}; CREATE TABLE parent (id int PRIMARY KEY); \
         CREATE TABLE child () INHERITS (parent); CREATE TABLE grandchild () INHERITS (child); \
         INSERT INTO parent VALUES (1); INSERT INTO child SELECT generate_series(2, 90); \
         INSERT INTO grandchild SELECT generate_series(91, 100)"
    );
    servers.sql(connection, &statements).map(drop)
}

fn parent_includes_the_rows_of_its_descendants(servers: &Servers) -> Result<()> {
    create_family(servers, "a", "family")?;
    for (table, options) in [
        ("replaced", "verify read_back"),
        ("in_splits", "splits 4"),
        ("incremental", "rows merge; newer_by id"),
    ] {
        for (scheme, connection) in [("pg", "b"), ("mysql", "shop")] {
            servers.copy(
                &format!("pg://a/family.parent -> {scheme}://{connection}/{table}"),
                options,
                exit::OK,
                "",
            )?;

            // 5050 is the sum of the IDs from 1 to 100.
            servers.expect(connection, &format!("SELECT count(*), sum(id) FROM {table}"), "100|5050")?;
        }
    }
    let route = "pg://a/family.parent -> pg://b/replaced";
    servers.copy(route, "only plan", exit::OK, "100 rows would be read")?;
    servers.sql("a", "INSERT INTO family.grandchild VALUES (101)")?;
    servers.copy(route, "only verify", exit::REJECTED, "").map(drop)
}

fn empty_parent_exports_the_rows_of_its_children(servers: &Servers) -> Result<()> {
    create_family(servers, "a", "chunks")?;
    servers.sql("a", "DELETE FROM ONLY chunks.parent")?;
    servers.copy("pg://a/chunks.parent -> chunks.csv", "", exit::OK, "")?;
    let exported = servers.read("chunks.csv")?;
    let ids: Vec<&str> = exported.lines().skip(1).collect();
    servers.expect("a", "TABLE chunks.parent", &ids.join(";"))
}

fn schema_copy_has_each_inherited_row_once(servers: &Servers) -> Result<()> {
    let own_rows = "SELECT (SELECT count(*) FROM ONLY whole.parent), (SELECT count(*) FROM ONLY whole.child), \
                    (SELECT count(*) FROM whole.grandchild)";
    let route = "pg://a/whole.* -> pg://b/whole.*";
    create_family(servers, "a", "whole")?;
    servers.copy(route, "verify read_back", exit::OK, "")?;
    servers.expect("b", own_rows, "1|89|10")?;

    // The same holds if the destination's tables inherit from each other too.
    servers.sql("b", "DROP SCHEMA whole CASCADE")?;
    create_family(servers, "b", "whole")?;
    servers.copy(route, "verify read_back", exit::OK, "")?;
    servers.copy(route, "only verify", exit::OK, "verified: 100 rows")?;
    servers.expect("b", own_rows, "1|89|10")
}

fn large_objects_are_reported(servers: &Servers) -> Result<()> {
    servers.sql(
        "a",
        "CREATE SCHEMA scans; CREATE TABLE scans.doc (id int, body oid); \
         INSERT INTO scans.doc VALUES (1, lo_from_bytea(0, 'x')); \
         CREATE DOMAIN lo AS oid; CREATE TABLE by_domain AS SELECT body::lo FROM scans.doc",
    )?;
    for route in [
        "pg://a/scans.* -> pg://b/scans.*",
        "pg://a/scans.doc -> pg://b/doc",
        "pg://a/scans.doc -> doc.csv",
        "pg://a/by_domain -> pg://b/by_domain",
    ] {
        servers.copy(route, "exact true", exit::REJECTED, "large objects")?;
        servers.copy(route, "", exit::OK, "large objects")?;
    }
    Ok(())
}

/// In these formats, a log says which data files are current. Loading all files could bring back deleted
/// rows.
fn table_formats_are_refused(servers: &Servers) -> Result<()> {
    for (directory, log, data, format) in [
        ("delta", "_delta_log/00000000000000000000.json", "part-0.parquet", "Delta Lake"),
        ("hudi", ".hoodie/hoodie.properties", "day=1/part-0.parquet", "Hudi"),
        ("iceberg", "metadata/v1.metadata.json", "data/part-0.parquet", "Iceberg"),
        ("lake", "orders/_delta_log/00000000000000000000.json", "orders/part-0.parquet", "Delta Lake"),
    ] {
        // The listing decides, so no file is parsed.
        servers.write(&format!("{directory}/{log}"), "{}\n")?;
        servers.write(&format!("{directory}/{data}"), "PAR1")?;
        servers.copy(
            &format!("{directory}/ -> pg://b/versions"),
            "include **/*.parquet",
            exit::INVALID,
            format,
        )?;
        servers.expect("b", "SELECT to_regclass('versions')", "NULL")?;

        // A copy of the files includes the log, and so loses nothing.
        servers.copy(&format!("{directory}/ -> copies/{directory}/"), "", exit::OK, "")?;
        servers.read(&format!("copies/{directory}/{log}"))?;
    }
    Ok(())
}

fn ordinary_metadata_is_not_a_table_format(servers: &Servers) -> Result<()> {
    servers.write("spark/_SUCCESS", "")?;
    servers.write("spark/metadata/authors.json", "{}\n")?;
    servers.write("spark/part-0.csv", "id\n1\n")?;
    servers.copy("spark/ -> pg://b/spark", "include *.csv", exit::OK, "")?;
    servers.expect("b", "TABLE spark", "1")
}

fn constraints_are_reported_when_the_table_is_created(servers: &Servers) -> Result<()> {
    for (scheme, connection) in [("pg", "a"), ("mysql", "shop")] {
        servers.sql(
            connection,
            "CREATE TABLE teams (id int PRIMARY KEY); \
             CREATE TABLE staff (id int PRIMARY KEY, badge int, team int, \
                 CONSTRAINT known_team FOREIGN KEY (team) REFERENCES teams (id)); \
             CREATE UNIQUE INDEX one_badge ON staff (badge); \
             INSERT INTO teams VALUES (1); INSERT INTO staff VALUES (1, 7, 1)",
        )?;
        let route = |table: &str| format!("{scheme}://{connection}/{table} -> pg://b/{scheme}_{table}");
        servers.copy(&route("teams"), "exact true", exit::OK, "")?;
        servers.copy(&route("staff"), "exact true", exit::REJECTED, "cannot make an exact copy")?;
        servers.copy(&route("staff"), "", exit::OK, "one_badge")?.expect(exit::OK, "known_team")?;
        // The constraints of an existing table are its owner's choice.
        servers.copy(&route("staff"), "exact true", exit::OK, "")?;
        servers.expect("b", &format!("TABLE {scheme}_staff"), "1|7|1")?;
    }
    Ok(())
}
