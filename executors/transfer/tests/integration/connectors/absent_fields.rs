//! The columns of a load from MongoDB do not depend on what its documents happen to contain now.
//!
//! `fixture.copy(from, to, options)` runs a transfer, with one option per line, and `expect(code, text)`
//! checks its exit code and that stderr contains `text`. `fixture.sql` returns the first value of a query on
//! `pg://crm`. In `fixture.python`, `db` is `mongodb://docs`.

use anyhow::{Result, ensure};

use super::Fixture;
use super::changes::replica_set;
use crate::support::exit;

#[test]
fn field_that_no_document_has_any_more_becomes_null() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.workspace.write("spec/mask_key", "secret")?;
    let merge = |table: &str, options: &str| {
        fixture.copy("mongodb://docs/users", &format!("pg://crm/{table}"), &format!("rows merge\n{options}"))
    };

    // Columns: the destination table, the column that receives `mail`, and the options.
    let loads = [
        ("plain", "mail", "exact true\nverify read_back"),
        ("incremental", "mail", "newer_by version"),
        ("masked", "mail", "mask mail\nmask_key key"),
        ("renamed", "address", "rename mail=address"),
        ("dropped", "mail", "drop phone"),
    ];

    // Load each table once, and then give it a column that does not come from the source.
    fixture.python("db.users.insert_one({'_id': 1, 'version': 1, 'mail': 'ann@x', 'phone': '1'})")?;
    for (table, column, options) in loads {
        merge(table, options)?.expect(exit::OK, "")?;
        assert_eq!(fixture.sql(&format!("SELECT count({column}) FROM {table}"))?, "1", "{table}");
        fixture.sql(&format!(
            "ALTER TABLE {table} ADD created_at date DEFAULT '2026-01-31'; UPDATE {table} SET created_at = '2020-02-02'"
        ))?;
    }

    // Once no document has `mail`, its column must be cleared. `created_at` keeps its value or its default.
    fixture.python(
        "db.users.update_one({'_id': 1}, {'$unset': {'mail': 1, 'phone': 1}, '$set': {'version': 2}})
        db.users.insert_one({'_id': 2, 'version': 2})",
    )?;
    for (table, column, options) in loads {
        merge(table, options)?.expect(exit::OK, "")?;
        let rows = format!("SELECT string_agg(({column}, created_at)::text, ' ' ORDER BY _id) FROM {table}");
        assert_eq!(fixture.sql(&rows)?, "(,2020-02-02) (,2026-01-31)", "{table}");
    }
    fixture.sql("UPDATE plain SET mail = 'stale@x'")?;
    merge("plain", "only verify")?.expect(exit::REJECTED, "").map(drop)
}

/// A merge leaves alone a column that another source has filled, unless `types` names that column.
#[test]
fn collections_that_differ_in_digits_are_different_sources() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    fixture.python(
        "db.users1.insert_one({'_id': 1, 'name': 'Ann', 'mail': 'ann@x'})
        db.users2.insert_one({'_id': 1, 'name': 'Anna'})",
    )?;
    let user = || fixture.sql("SELECT (name, mail)::text FROM users");
    fixture.copy("mongodb://docs/users1", "pg://crm/users", "rows merge")?.expect(exit::OK, "")?;
    fixture
        .copy("mongodb://docs/users2", "pg://crm/users", "rows merge")?
        .expect(exit::OK, "keeps its values")?;
    assert_eq!(user()?, "(Anna,ann@x)");
    fixture
        .copy("mongodb://docs/users2", "pg://crm/users", "rows merge\ntypes mail=text")?
        .expect(exit::OK, "")?;
    assert_eq!(user()?, "(Anna,)");
    Ok(())
}

#[test]
fn stream_fails_if_new_settings_do_not_reach_earlier_rows() -> Result<()> {
    let Some(fixture) = replica_set()? else { return Ok(()) };
    fixture.workspace.write("spec/mask_key", "secret")?;
    let insert = || fixture.python("db.users.insert_one({'n': 1, 'mail': 'ann@x'})");
    let follow = |table: &str, options: &str| {
        let options = format!("rows merge\nchanges true\nnew_columns add\n{options}");
        fixture.copy("mongodb://docs/users", &format!("pg://crm/{table}"), &options)
    };
    insert()?;
    for (table, later_options, is_refused) in [
        ("unchanged", "drop n", false),
        ("narrower", "drop n\ndrop mail", false),
        ("wider", "", true),
        ("masked", "drop n\nmask mail\nmask_key key", true),
        ("renamed", "drop n\nrename mail=address", true),
    ] {
        let documents = follow(table, "drop n")?.expect(exit::OK, "")?.output("rows").parse::<u32>()?;
        insert()?;
        let (code, cause) = if is_refused { (exit::REJECTED, "earlier rows") } else { (exit::OK, "") };
        follow(table, later_options)?.expect(code, cause)?;
        let expected = documents + u32::from(!is_refused);
        ensure!(fixture.sql(&format!("SELECT count(*) FROM {table}"))? == expected.to_string(), "{table}");
    }
    Ok(())
}

#[test]
fn erased_fields_and_strings_survive_a_parquet_file() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    let merge = || {
        fixture.copy("mongodb://docs/users", "$DIR/users.parquet", "")?.expect(exit::OK, "")?;
        let options = "rows merge\nid _id\nexact true\nverify read_back";
        fixture.copy("$DIR/users.parquet", "pg://crm/users", options)?.expect(exit::OK, "")?;
        fixture.sql("SELECT string_agg(concat(mail, zip), ' ' ORDER BY _id) FROM users")
    };
    fixture.python(
        "db.users.insert_many([{'_id': 1, 'mail': 'ann@x', 'zip': '10115'}, {'_id': 2, 'zip': 7}])",
    )?;

    // `zip` has mixed types, so it becomes a JSON column, in which strings are quoted. They must not turn
    // into numbers or null later, when the field holds only strings.
    assert_eq!(merge()?, r#"ann@x"10115" 7"#);
    fixture.python("db.users.update_many({}, {'$unset': {'mail': 1}})")?;
    for (zip, stored) in [("7", r#""7""#), ("SW1A", r#""SW1A""#), ("null", r#""null""#), ("[1]", "[1]")] {
        fixture.python(&format!("db.users.replace_one({{'_id': 2}}, {{'zip': '{zip}'}})"))?;
        assert_eq!(merge()?, format!(r#""10115" {stored}"#));
    }
    Ok(())
}
