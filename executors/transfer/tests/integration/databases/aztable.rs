//! Transfers to and from Azure Table Storage.
//!
//! `databases.copy(spec, code, text)` runs a transfer, and checks its exit code and that stderr contains
//! `text`.

use std::fs;

use anyhow::{Result, ensure};

use super::servers::Databases;
use crate::support::{Azurite, ObjectStore as _, exit};

/// Starts the emulator and adds the connection `lake`.
fn start(databases: &Databases) -> Result<Option<Azurite>> {
    let Some(azurite) = Azurite::start_tables()? else { return Ok(None) };
    let dir = databases.home.path().join("order");
    fs::create_dir_all(&dir)?;
    fs::write(dir.join("lake.connection"), azurite.account().connection())?;
    Ok(Some(azurite))
}

#[test]
fn preserves_entity_types_and_replace_deletes_others() -> Result<()> {
    let Some(databases) = Databases::start()? else { return Ok(()) };
    let Some(_tables) = start(&databases)? else { return Ok(()) };

    databases.pg(r#"CREATE TABLE wide ("PartitionKey" varchar(1024), "RowKey" varchar(1024), big bigint, doc text, exact double precision,
                        id int, ok boolean, raw bytea, ref uuid, seen timestamptz, PRIMARY KEY ("PartitionKey", "RowKey"));
        INSERT INTO wide SELECT 'day ' || n % 7, n, n, 'it''s "é" 😀' || n, n / 7.0, n, n % 2 = 0, int4send(n), gen_random_uuid(), now()
            FROM generate_series(1, 2500) n;
        INSERT INTO wide VALUES ('it''s é', '', -9223372036854775808, '', -0.1, -5, false, '\x', gen_random_uuid(), '1970-01-01 02:00+02');
        INSERT INTO wide VALUES ('', 'nothing')"#)?;

    databases.copy("from aztable://lake/wide\nto pg://crm/back\n", exit::NOT_FOUND, "does not exist")?;
    databases.copy("from pg://crm/wide\nto aztable://lake/wide\n", exit::OK, "complete: 2502 rows")?;
    databases.copy(
        "from aztable://lake/wide\nto pg://crm/back\ndrop Timestamp\n",
        exit::OK,
        "complete: 2502 rows",
    )?;

    let lost = databases.pg(
        "SELECT coalesce(string_agg(x::text, E'\n'), '') FROM (TABLE wide EXCEPT TABLE back LIMIT 3) x",
    )?;
    ensure!(lost.is_empty(), "{lost}");

    databases.copy(
        "from aztable://lake/wide\nto mysql://shop/wide\n",
        exit::REJECTED,
        "create the table first: ",
    )?;

    // `replace`, the default, deletes the entities that the source lacks. IDs 1 to 100 and the two special
    // rows remain.
    databases.pg("DELETE FROM wide WHERE id > 100")?;
    databases.copy(
        "from pg://crm/wide\nto aztable://lake/wide\nverify read_back\n",
        exit::OK,
        "complete: 102 rows",
    )?;
    databases.copy("from aztable://lake/wide\nto aztable://lake/again\n", exit::OK, "complete: 102 rows")?;

    // `merge` keeps other entities. Two rows are bad: `x` is no number, and a row key cannot contain `/`.
    let file = databases.home.path().join("rows.csv");
    fs::write(&file, "name,id\na,7\nb,x\n1/2,8\nc,9\n")?;
    let load = format!(
        "from {}\nto aztable://lake/again\nrows merge\nrename name=RowKey\nadd PartitionKey=p\n",
        file.display()
    );
    databases.copy(&load, exit::REJECTED, "`x` is not a number")?;
    databases.copy(&format!("{load}bad_rows 2\n"), exit::OK, "complete: ")?;
    databases.copy(
        &format!("from {}\nto aztable://lake/again\n", file.display()),
        exit::INVALID,
        "requires a column `PartitionKey`",
    )?;
    let some =
        "from aztable://lake/again\nto pg://crm/few\ndrop Timestamp\nquery PartitionKey eq 'p' and id gt 7\n";
    databases.copy(some, exit::OK, "complete: 1 rows")?;

    // All entities were written within the default lookback of ten minutes, so both loads read them all.
    let newer = "from aztable://lake/again\nto pg://crm/newer\nrows merge\nnewer_by Timestamp\ncast Timestamp=round\n";
    databases.copy(newer, exit::OK, "complete: 104 rows")?;
    databases.copy(newer, exit::OK, "complete: 104 rows")?;
    databases.copy(newer, exit::OK, "cannot see a change whose `Timestamp` is older than the lookback")?;
    ensure!(databases.pg("SELECT string_agg(\"RowKey\", ',') FROM few")? == "c");
    Ok(())
}
