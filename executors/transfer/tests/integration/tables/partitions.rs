//! Hive-style directories, such as `country=DE/`, become columns of CSV and NDJSON files.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL. `servers.expect(connection, query, rows)` checks a result, with `;` between rows and `|` between
//! values.

use anyhow::Result;

use super::{Case, Servers, run_cases};
use crate::support::exit;

pub(super) const CASES: &[Case] = &[
    each_level_is_a_column,
    values_are_decoded_and_keep_their_zeros,
    partition_can_be_renamed_into_a_key,
    column_may_also_be_in_the_file,
    single_partition_fills_its_column,
    transactional_table_is_refused,
];

#[test]
fn partition_directories_become_columns() -> Result<()> {
    run_cases(CASES)
}

/// Writes a file with one `id` to each partition, counting from 1, below `TABLE_csv/` and `TABLE_ndjson/`. Returns the
/// names of these directories.
fn write_partitions(servers: &Servers, table: &str, partitions: &[&str]) -> Result<[String; 2]> {
    for (id, partition) in (1_u32..).zip(partitions) {
        servers.write(&format!("{table}_csv/{partition}/part.csv"), &format!("id\n{id}\n"))?;
        servers.write(&format!("{table}_ndjson/{partition}/part.ndjson"), &format!("{{\"id\":{id}}}\n"))?;
    }
    Ok([format!("{table}_csv"), format!("{table}_ndjson")])
}

fn each_level_is_a_column(servers: &Servers) -> Result<()> {
    for name in write_partitions(servers, "sales", &["country=DE/year=2025", "country=FR/year=2026/late"])? {
        for (scheme, connection) in [("pg", "b"), ("mysql", "shop")] {
            let route = format!("{name}/ -> {scheme}://{connection}/{name}");
            servers.copy(&route, "exact true; verify read_back", exit::OK, "")?;
            servers.expect(
                connection,
                &format!("SELECT id, country, year FROM {name} ORDER BY id"),
                "1|DE|2025;2|FR|2026",
            )?;
            servers.sql(connection, &format!("UPDATE {name} SET country = 'DE'"))?;
            servers.copy(&route, "only verify", exit::REJECTED, "")?;
        }
    }
    Ok(())
}

fn values_are_decoded_and_keep_their_zeros(servers: &Servers) -> Result<()> {
    let partitions = ["city=S%C3%A3o Paulo%2FSP/zip=02134", "city=__HIVE_DEFAULT_PARTITION__/zip=90210"];
    for name in write_partitions(servers, "places", &partitions)? {
        servers.copy(&format!("{name}/ -> pg://b/{name}"), "exact true", exit::OK, "")?;
        servers.expect(
            "b",
            &format!("SELECT city, zip FROM {name} ORDER BY id"),
            "São Paulo/SP|02134;NULL|90210",
        )?;
    }
    Ok(())
}

fn partition_can_be_renamed_into_a_key(servers: &Servers) -> Result<()> {
    for name in write_partitions(servers, "visits", &["dt=2026-01-31", "dt=2026-02-01"])? {
        servers.sql("b", &format!("CREATE TABLE {name} (day date PRIMARY KEY, id int)"))?;
        servers.sql("b", &format!("INSERT INTO {name} VALUES ('2026-01-31', 0)"))?;
        servers.copy(&format!("{name}/ -> pg://b/{name}"), "rows merge; rename dt=day", exit::OK, "")?;
        servers.expect("b", &format!("TABLE {name} ORDER BY day"), "2026-01-31|1;2026-02-01|2")?;
    }
    Ok(())
}

fn column_may_also_be_in_the_file(servers: &Servers) -> Result<()> {
    for name in write_partitions(servers, "repeated", &["id=1", "id=2"])? {
        servers.copy(&format!("{name}/ -> pg://b/{name}"), "", exit::OK, "")?;
        servers.expect("b", &format!("TABLE {name} ORDER BY id"), "1;2")?;
    }
    Ok(())
}

fn single_partition_fills_its_column(servers: &Servers) -> Result<()> {
    for name in write_partitions(servers, "months", &["month=12", "month=01"])? {
        servers.sql("b", &format!("CREATE TABLE {name} (id int, month int NOT NULL)"))?;

        // Append the whole directory and then one partition, whose row therefore appears twice.
        for source in ["", "month=01/"] {
            servers.copy(
                &format!("{name}/{source} -> pg://b/{name}"),
                "rows append; exact true",
                exit::OK,
                "",
            )?;
        }
        servers.expect("b", &format!("TABLE {name} ORDER BY id"), "1|12;2|1;2|1")?;
    }
    Ok(())
}

fn transactional_table_is_refused(servers: &Servers) -> Result<()> {
    // The base and delta directories of a Hive ACID table cannot simply be concatenated, but each may be
    // loaded by its own path. The last name only resembles one.
    for (table, dir, code, message) in [
        ("compacted", "base_0000005_v0000123", exit::INVALID, "Hive ACID"),
        ("inserted", "day=1/delta_0000006_0000006_0000", exit::INVALID, "Hive ACID"),
        ("deleted", "delete_delta_0000007_0000007", exit::INVALID, "Hive ACID"),
        ("dated", "delta_20260130_20260131", exit::OK, ""),
    ] {
        for name in write_partitions(servers, table, &[dir])? {
            servers.copy(&format!("{name}/ -> pg://b/{name}"), "", code, message)?;
            servers.copy(&format!("{name}/{dir}/ -> pg://b/{name}"), "", exit::OK, "")?;
        }
    }
    servers.write("acid.parquet/base_0000005/000000_0", "PAR1")?;
    servers.copy("acid.parquet/ -> pg://b/acid", "", exit::INVALID, "Hive ACID").map(drop)
}
