//! A field that no record has becomes NULL in a column that the transfer declares or has written, and in no other.
//!
//! The destination remembers which fields each source has had. That tells a removed field from a column that
//! something else fills. `users.merge(file, records, options)` writes the file and merges it into the table.
//! `users.expect(columns, rows)` checks the table, with `;` between rows and `|` between values.
//!
//! `servers.copy("FROM -> TO", options, code, text)` runs a transfer, and checks its exit code and that
//! stderr contains `text`. The connections `a` and `b` are PostgreSQL databases, and `shop` is MariaDB or
//! MySQL.

use anyhow::{Result, ensure};

use super::{Case, Servers, run_cases};
use crate::support::{Run, exit};

const WITH_MAIL: &str = r#"{"id":1,"name":"Ann","mail":"ann@x"}"#;
const WITHOUT_MAIL: &str = r#"{"id":1,"name":"Anna"}"#;

pub(super) const CASES: &[Case] = &[
    field_of_an_earlier_load_becomes_null,
    digits_in_a_path_do_not_make_another_source,
    declared_field_becomes_null,
    required_column_has_a_remedy,
    numbered_feeds_keep_their_own_columns,
    unwritten_column_keeps_its_value_and_default,
    another_source_leaves_the_column_and_warns,
    transformations_accept_an_absent_field,
    strings_stay_strings_in_a_json_column,
    unreadable_checkpoint_fails_the_load,
];

#[test]
fn destination_decides_the_columns() -> Result<()> {
    run_cases(CASES)
}

/// A table of users in one of the databases.
struct Users<'a> {
    servers: &'a Servers,
    scheme: &'a str,
    connection: &'a str,
    table: &'a str,
}

impl Users<'_> {
    fn merge(&self, file: &str, records: &str, options: &str) -> Result<Run> {
        let Users { servers, scheme, connection, table } = self;
        servers.write(file, &format!("{records}\n"))?;
        servers.copy(
            &format!("{file} -> {scheme}://{connection}/{table}"),
            &format!("rows merge; {options}"),
            exit::OK,
            "",
        )
    }

    fn set(&self, assignment: &str) -> Result<()> {
        self.servers.sql(self.connection, &format!("UPDATE {} SET {assignment}", self.table)).map(drop)
    }

    fn expect(&self, columns: &str, rows: &str) -> Result<()> {
        self.servers.expect(
            self.connection,
            &format!("SELECT {columns} FROM {} ORDER BY id", self.table),
            rows,
        )
    }
}

/// Creates the table in PostgreSQL and in MariaDB.
fn create_users<'a>(servers: &'a Servers, table: &'a str) -> Result<[Users<'a>; 2]> {
    let columns = "id int PRIMARY KEY, name text, mail varchar(64), created_at date DEFAULT '2026-01-31'";
    let tables = [("pg", "b"), ("mysql", "shop")].map(|(scheme, connection)| Users {
        servers,
        scheme,
        connection,
        table,
    });
    for users in &tables {
        servers.sql(users.connection, &format!("CREATE TABLE {table} ({columns})"))?;
    }
    Ok(tables)
}

fn field_of_an_earlier_load_becomes_null(servers: &Servers) -> Result<()> {
    for users in create_users(servers, "erased")? {
        users.merge("users.ndjson", WITH_MAIL, "")?;
        users.merge("users.ndjson", r#"{"id":2,"name":"Bob","mail":"bob@x"}"#, "")?;
        users.merge("users.ndjson", WITHOUT_MAIL, "exact true; verify read_back")?;
        users.expect("name, mail", "Anna|NULL;Bob|bob@x")?;
        // The field is remembered beyond the load that follows it.
        users.merge("users.ndjson", r#"{"id":2}"#, "")?;
        users.expect("name, mail", "Anna|NULL;NULL|NULL")?;
    }
    let route = "users.ndjson -> pg://b/erased";
    servers.copy(route, "rows merge; only verify", exit::OK, "verified")?;
    servers.sql("b", "UPDATE erased SET mail = 'stale@x'")?;
    servers.copy(route, "rows merge; only verify", exit::REJECTED, "").map(drop)
}

fn digits_in_a_path_do_not_make_another_source(servers: &Servers) -> Result<()> {
    for users in create_users(servers, "daily")? {
        users.merge("2026-01-31/users-9.ndjson", WITH_MAIL, "")?;
        users.merge("2026-02-01/users-10.ndjson", WITHOUT_MAIL, "exact true")?;
        users.expect("name, mail", "Anna|NULL")?;
    }
    Ok(())
}

fn declared_field_becomes_null(servers: &Servers) -> Result<()> {
    for users in create_users(servers, "declared")? {
        users.merge("users.ndjson", WITHOUT_MAIL, "")?;
        users.set("mail = 'ann@x'")?;
        users.merge("users.ndjson", WITHOUT_MAIL, "types mail=varchar(64); verify read_back")?;
        users.expect("name, mail", "Anna|NULL")?;
    }
    Ok(())
}

fn unwritten_column_keeps_its_value_and_default(servers: &Servers) -> Result<()> {
    for users in create_users(servers, "audited")? {
        users.merge("users.ndjson", WITH_MAIL, "")?;
        users.set("created_at = '2020-02-02'")?;
        users.merge("users.ndjson", "{\"id\":1}\n{\"id\":2}", "exact true; verify read_back")?;
        users.expect("mail, created_at", "NULL|2020-02-02;NULL|2026-01-31")?;
    }
    Ok(())
}

fn another_source_leaves_the_column_and_warns(servers: &Servers) -> Result<()> {
    for users in create_users(servers, "combined")? {
        users.merge("users.ndjson", WITH_MAIL, "")?;
        let run = users.merge("names.ndjson", WITHOUT_MAIL, "")?.expect(exit::OK, "keeps its values")?;
        ensure!(run.stderr.contains("mail") && !run.stderr.contains("created_at"), "{run:?}");
        users.expect("name, mail", "Anna|ann@x")?;
    }
    Ok(())
}

fn transformations_accept_an_absent_field(servers: &Servers) -> Result<()> {
    servers.write("order/mask_key", "secret\n")?;
    for (table, first_record, options) in [
        ("masked", WITH_MAIL, "mask mail; mask_key key"),
        ("renamed", r#"{"id":1,"address":"ann@x"}"#, "rename address=mail"),
        ("dropped", r#"{"id":1,"mail":"ann@x","password":"x"}"#, "drop password"),
    ] {
        for users in create_users(servers, table)? {
            users.merge("users.ndjson", first_record, options)?;
            users.expect("sign(length(mail))", "1")?;
            users.merge("users.ndjson", WITHOUT_MAIL, options)?;
            users.expect("name, mail", "Anna|NULL")?;
        }
    }
    // A misspelled name would leave the addresses unmasked.
    servers.write("users.ndjson", WITH_MAIL)?;
    servers
        .copy("users.ndjson -> pg://b/masked", "rows merge; mask mial; mask_key key", exit::INVALID, "mial")
        .map(drop)
}

fn strings_stay_strings_in_a_json_column(servers: &Servers) -> Result<()> {
    // The first load mixes a string and a number, and so creates a JSON column. The later ones have only
    // strings, which must not be parsed as JSON.
    for zip in ["10117", r#""10117""#, r#""SW1A""#, r#""true""#] {
        servers
            .write("zips.ndjson", &format!("{{\"id\":1,\"zip\":\"10115\"}}\n{{\"id\":2,\"zip\":{zip}}}\n"))?;
        servers.copy("zips.ndjson -> pg://b/zips", "verify read_back", exit::OK, "")?;
        servers.expect("b", "SELECT zip FROM zips ORDER BY id", &format!("\"10115\";{zip}"))?;
    }
    Ok(())
}

/// The two files differ only in a digit, like those of a daily series, but neither may erase the other's
/// column.
fn numbered_feeds_keep_their_own_columns(servers: &Servers) -> Result<()> {
    servers.sql("b", "CREATE TABLE feeds (id int PRIMARY KEY, mail text, phone text)")?;
    let users = Users { servers, scheme: "pg", connection: "b", table: "feeds" };
    for _round in 0..2 {
        users.merge("vendor1.ndjson", r#"{"id":1,"mail":"ann@x"}"#, "")?;
        users.merge("vendor2.ndjson", r#"{"id":1,"phone":"5"}"#, "")?;
        users.expect("mail, phone", "ann@x|5")?;
    }
    // The field that it used to have does not get in the way of the one that replaces it.
    users.merge("vendor1.ndjson", r#"{"id":1,"email":"ann@y"}"#, "rename email=mail")?;
    users.expect("mail, phone", "ann@y|5")
}

fn required_column_has_a_remedy(servers: &Servers) -> Result<()> {
    for (scheme, connection) in [("pg", "b"), ("mysql", "shop")] {
        let columns = "id int PRIMARY KEY, name text, mail varchar(64) NOT NULL DEFAULT 'none'";
        servers.sql(connection, &format!("CREATE TABLE required ({columns})"))?;
        let users = Users { servers, scheme, connection, table: "required" };
        users.merge("users.ndjson", WITH_MAIL, "")?;
        servers.write("users.ndjson", r#"{"id":2}"#)?;
        servers.copy(
            &format!("users.ndjson -> {scheme}://{connection}/required"),
            "rows merge",
            exit::REJECTED,
            "in `drop`",
        )?;
        users.merge("users.ndjson", r#"{"id":2}"#, "drop mail")?;
        users.expect("mail", "ann@x;none")?;
    }
    Ok(())
}

fn unreadable_checkpoint_fails_the_load(servers: &Servers) -> Result<()> {
    for users in create_users(servers, "unreadable")? {
        let Users { scheme, connection, .. } = users;
        users.merge("unreadable.ndjson", WITH_MAIL, "")?;
        servers
            .sql(connection, "INSERT INTO berth_checkpoints VALUES ('unreadable', 'watermark/0', '{}')")?;

        servers.write("unreadable.ndjson", WITHOUT_MAIL)?;
        let from_to = format!("unreadable.ndjson -> {scheme}://{connection}/unreadable");
        servers.copy(&from_to, "rows merge", exit::INVALID, "checkpoint `watermark/0`")?;
        users.expect("name", "Ann")?;
    }
    Ok(())
}
