//! Rows in CSV and JSON files, and the types of Azure Table Storage.
//!
//! `stores.copy(from, to, options)` runs a transfer with one `NAME VALUE` option per line.
//! `.expect(code, text)` checks the exit code and that stderr contains `text`. Query results have one line
//! per row and `|` between values. Later cases reuse files that earlier ones have written.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::support::{exit, stdout_of};
use crate::table_stores::TableStores;

const TABLES: [&str; 2] = ["pg://crm/t", "mysql://shop/t"];

/// The cases share one set of servers, because starting them takes longer than all cases together.
#[test]
fn rows_keep_their_values_in_files() -> Result<()> {
    let Some(stores) = TableStores::start()? else { return Ok(()) };
    stores.psql("CREATE TABLE t (id int, item text)")?;
    stores.mariadb("CREATE TABLE t (id int, item text) CHARSET utf8mb4")?;

    every_database_reads_a_file_alike(&stores).context("reading")?;
    malformed_files_change_nothing(&stores).context("malformed files")?;
    bad_rows_skips_malformed_records(&stores).context("bad_rows")?;
    directories_may_have_markers(&stores).context("directories")?;
    exports_follow_the_settings(&stores).context("exports")?;
    ambiguous_dates_need_a_format(&stores).context("dates")?;
    json_files_hold_documents_and_arrays(&stores).context("JSON")?;
    entities_keep_their_types(&stores).context("entity types")?;
    entities_are_stored_exactly_or_rejected(&stores).context("invalid entities")
}

fn ensure_rows(stores: &TableStores, expected: &str) -> Result<()> {
    let query = "SELECT id, item FROM t ORDER BY coalesce(id, 0)";
    let found = [stores.psql(query)?, stores.mariadb(query)?];
    ensure!(found == [expected; 2], "expected {expected:?}, found {found:?}");
    Ok(())
}

/// Loads a file into both databases, and checks the exit code and the message.
fn load(stores: &TableStores, name: &str, options: &str, code: i32, text: &str) -> Result<()> {
    TABLES.iter().try_for_each(|table| stores.copy(name, table, options)?.expect(code, text).map(drop))
}

fn every_database_reads_a_file_alike(stores: &TableStores) -> Result<()> {
    let utf16: Vec<u8> = "\u{feff}id,item\r\n1,é😀\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (name, content, options, expected) in [
        (
            "inches.csv",
            &b"id,item\n1,monitor 24\"\n2,cable\n3,monitor 27\"\n4,mouse\n"[..],
            "verify read_back\n",
            "1|monitor 24\"\n2|cable\n3|monitor 27\"\n4|mouse\n",
        ),
        ("escaped.csv", b"id,item\n1,\"say \\\"hi\\\" now\"\n", "csv.escape \\\\\n", "1|say \"hi\" now\n"),
        ("semicolon.csv", b"id;item\n1;'a;b'\n", "csv.delimiter ;\ncsv.quote '\n", "1|a;b\n"),
        ("pipes.csv", b"id|item\n1|a,b\n", "", "1|a,b\n"),
        ("guessed.csv", b"1;a\n2;b\n", "csv.columns id\ncsv.columns item\n", "1|a\n2|b\n"),
        ("tabs.tsv", b"item\tid\na,b\t1", "", "1|a,b\n"),
        ("latin.csv", b"id,item\n1,caf\xe9\n", "csv.encoding latin1\n", "1|café\n"),
        ("utf16.csv", &utf16, "", "1|é😀\n"),
        ("blank.csv", b"\xef\xbb\xbfid,item\n1,\"\"\n2,\n\n", "", "1|\n2|NULL\n"),
        ("no-number.csv", b"id,item\n\"\",a\n", "", "NULL|a\n"),
        ("null.csv", b"id,item\n1,\\N\n2,\"\\N\"\n3,\n", "csv.null \\\\N\n", "1|NULL\n2|\\N\n3|\n"),
        ("marker.csv", b"item\n\\.\n", "", "NULL|\\.\n"),
        ("bare.csv", b"1,a\n", "csv.header false\n", "1|a\n"),
        ("named.csv", b"b,2\n", "csv.header false\ncsv.columns item\ncsv.columns id\n", "2|b\n"),
        ("array.json", b"[{\"id\": 1},\n {\"item\": \"\\u00e9\",\n \"id\": 2}]", "", "1|NULL\n2|é\n"),
        ("lines.ndjson", b"{\"id\":1}\r\n{\"id\":2,\"item\":\"\"}", "", "1|NULL\n2|\n"),
    ] {
        stores.workspace.write(name, content)?;
        load(stores, name, options, exit::OK, "complete")?;
        ensure_rows(stores, expected).context(name)?;
    }
    Ok(())
}

fn malformed_files_change_nothing(stores: &TableStores) -> Result<()> {
    stores.workspace.write("before.csv", "id,item\n7,kept\n")?;
    load(stores, "before.csv", "", exit::OK, "complete")?;
    for (name, content, code, reason) in [
        (
            "escaped.csv",
            &b"id,item\n1,\"say \\\"hi\\\" now\"\n"[..],
            exit::REJECTED,
            "line 2: text follows a closing quote",
        ),
        ("open.csv", b"id,item\n1,a\n2,\"b\n3,c\n", exit::REJECTED, "line 3: a quoted field is never closed"),
        ("short.csv", b"id,item\n1,a\n2\n", exit::REJECTED, "line 3: expected 2 fields, found 1"),
        ("ambiguous.csv", b"id;item|n\n1;tea|2\n", exit::REJECTED, "set `csv.delimiter`"),
        ("latin.csv", b"id,item\n1,caf\xe9\n", exit::REJECTED, "set `csv.encoding`"),
        ("twice.csv", b"id,id\n1,2\n", exit::INVALID, "no column `id_2`"),
        ("twice.ndjson", b"{\"id\":1,\"id\":2}\n", exit::REJECTED, "`id` twice"),
        ("book.xlsx", b"PK\x03\x04\x14\0\xff", exit::INVALID, "Excel workbooks are not supported"),
        ("book.csv", b"\xd0\xcf\x11\xe0\xa1\xb1", exit::INVALID, "Excel workbooks are not supported"),
        ("cut.json", b"[{\"id\":1},", exit::REJECTED, "truncated"),
        ("plain.csv.gz", b"id,item\n1,a\n", exit::REJECTED, "not compressed"),
        ("nothing.csv", b"", exit::REJECTED, "allow_empty"),
        ("header.csv", b"id,item\n", exit::REJECTED, "allow_empty"),
        ("nothing.json", b"[]", exit::REJECTED, "allow_empty"),
    ] {
        stores.workspace.write(name, content)?;
        load(stores, name, "", code, reason)?;
    }
    ensure_rows(stores, "7|kept\n")?;
    load(stores, "nothing.csv", "allow_empty true\n", exit::OK, "complete: 0 rows")?;
    ensure_rows(stores, "")
}

fn bad_rows_skips_malformed_records(stores: &TableStores) -> Result<()> {
    // Lines 3 to 5 are bad: invalid UTF-8, a missing field, and an ID that is no number.
    stores.workspace.write("some.csv", b"id,item\n1,a\n2,caf\xe9\n3\nx,y\n5,e\n")?;
    load(stores, "some.csv", "bad_rows 2\n", exit::REJECTED, "more than 2 rows")?;
    load(stores, "some.csv", "bad_rows 3\n", exit::OK, "3 skipped")?;
    ensure_rows(stores, "1|a\n5|e\n")?;
    let rejected = String::from_utf8(stores.workspace.read("bad-rows.csv")?)?;
    ensure!(rejected.contains("line 3") && rejected.contains("line 4"), "{rejected}");
    // An unclosed quote may have swallowed any number of rows.
    load(stores, "open.csv", "bad_rows 9\n", exit::REJECTED, "never closed")
}

fn directories_may_have_markers(stores: &TableStores) -> Result<()> {
    stores.workspace.write("parts/_SUCCESS", "")?;
    stores.workspace.write("parts/part-0.csv", "id,item\n1,a")?;
    let second = stores.workspace.write("parts/part-1.csv", "item,id\nb,2\n")?;
    stdout_of(Command::new("xz").arg(second))?;
    load(stores, "parts/", "", exit::OK, "skipped _SUCCESS")?;
    stores.workspace.write("parts/part-0.csv.tmp", "id,item\n1,a")?;
    load(stores, "parts/", "", exit::OK, "skipped part-0.csv.tmp")?;
    ensure_rows(stores, "1|a\n2|b\n")?;
    stores.workspace.write("parts/part-2.csv", "id\n3\n")?;
    load(stores, "parts/", "", exit::REJECTED, "the first file has id, item")
}

fn exports_follow_the_settings(stores: &TableStores) -> Result<()> {
    stores.psql(r"CREATE TABLE notes AS VALUES (1, E'é;\n''x'''), (2, NULL), (3, 'NULL')")?;
    let options = "csv.delimiter ;\ncsv.quote '\ncsv.encoding latin1\ncsv.null NULL\ncsv.header false\n";
    stores.copy("pg://crm/notes", "notes.csv", options)?.expect(exit::OK, "complete")?;
    ensure!(stores.workspace.read("notes.csv")? == b"1;'\xe9;\n''x'''\n2;NULL\n3;'NULL'\n");
    stores
        .copy("pg://crm/notes", "ascii.csv", "csv.encoding ascii\n")?
        .expect(exit::REJECTED, "no character 'é'")?;
    ensure!(!stores.workspace.path("ascii.csv").exists());
    stores
        .copy("pg://crm/notes", "notes.ndjson", "csv.null x\n")?
        .expect(exit::INVALID, "it is JSON")
        .map(drop)
}

fn ambiguous_dates_need_a_format(stores: &TableStores) -> Result<()> {
    stores.psql("CREATE TABLE days (at timestamp)")?;
    stores.mariadb("CREATE TABLE days (at datetime)")?;
    stores.workspace.write("days.csv", "at\n03/04/2026\n")?;
    for table in ["pg://crm/days", "mysql://shop/days"] {
        stores.copy("days.csv", table, "")?.expect(exit::REJECTED, "format=")?;
        stores.copy("days.csv", table, "cast at=format=%d/%m/%Y\n")?.expect(exit::OK, "complete")?;
    }
    let query = "SELECT at FROM days";
    ensure!([stores.psql(query)?, stores.mariadb(query)?] == ["2026-04-03 00:00:00\n"; 2]);
    Ok(())
}

fn json_files_hold_documents_and_arrays(stores: &TableStores) -> Result<()> {
    stores.psql(
        r#"CREATE TABLE js (doc json, counts int[]); CREATE TABLE js_back (LIKE js);
        INSERT INTO js VALUES (E'{"a":\n1}', '{{1,NULL},{3,4}}'), ('null', '{}'), (NULL, NULL)"#,
    )?;
    stores.copy("pg://crm/js", "js.ndjson", "")?.expect(exit::OK, "line breaks")?;
    let lines = String::from_utf8(stores.workspace.read("js.ndjson")?)?;
    let objects = lines.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    let first = json!({"doc": {"a": 1}, "counts": [[1, null], [3, 4]]});
    ensure!(objects == [first, json!({"doc": null, "counts": []}), json!({"counts": null})], "{lines}");
    stores.copy("js.ndjson", "pg://crm/js_back", "")?.expect(exit::OK, "complete: 3 rows")?;
    let rows = |table: &str| stores.psql(&format!("SELECT doc::jsonb, counts FROM {table} ORDER BY 2"));
    ensure!(rows("js")? == rows("js_back")?, "{}", rows("js_back")?);
    Ok(())
}

fn entities_keep_their_types(stores: &TableStores) -> Result<()> {
    let typed = json!({
        "PartitionKey": "p", "RowKey": "1", "small": 5, "flag": true, "text": "5", "empty": "", "mixed": 1, "price": 2,
        "big": "9007199254740993", "big@odata.type": "Edm.Int64",
        "at": "2026-01-31T02:00:00.1234567Z", "at@odata.type": "Edm.DateTime",
        "raw": "AAE=", "raw@odata.type": "Edm.Binary",
        "ref": "00000000-0000-4000-8000-00000000000a", "ref@odata.type": "Edm.Guid",
    });
    stores.create_entities(
        "typed",
        &[typed, json!({"PartitionKey": "p", "RowKey": "2", "mixed": "1", "price": 2.5})],
    )?;
    let expected = stores.entities("typed")?;
    for (index, between) in ["e.csv", "e.ndjson", "e.json.gz", "aztable://lake/between"].iter().enumerate() {
        let back = format!("back{index}");
        stores.copy("aztable://lake/typed", between, "")?.expect(exit::OK, "complete")?;
        stores
            .copy(between, &format!("aztable://lake/{back}"), "")?
            .expect(exit::OK, "column `Timestamp`")?;
        let found = stores.entities(&back)?;
        ensure!(found == expected, "through {between}: {found:?}\nexpected {expected:?}");
    }
    stores
        .copy(
            "aztable://lake/typed",
            "aztable://lake/same",
            "drop Timestamp\nverify read_back\nexact true\n",
        )?
        .expect(exit::OK, "read back")?;
    // JSON does not tell 2.0 from 2, so many programs write numbers of both types to one property.
    stores.psql(r#"CREATE TABLE prices ("RowKey" text, price numeric)"#)?;
    stores
        .copy("aztable://lake/typed", "pg://crm/prices", "new_columns ignore\n")?
        .expect(exit::OK, "complete")?;
    ensure!(stores.psql("SELECT * FROM prices ORDER BY 1")? == "1|2\n2|2.5\n");
    // The second entity has no `at`, so no filter on it would match.
    let newer = "rows merge\nnewer_by at\ndrop Timestamp\ncast at=round\n";
    for _ in 0..2 {
        stores.copy("aztable://lake/typed", "pg://crm/newer", newer)?.expect(exit::OK, "complete: 2 rows")?;
    }
    Ok(())
}

fn entities_are_stored_exactly_or_rejected(stores: &TableStores) -> Result<()> {
    // Only the first row is valid. The others have a repeated key, no key, a `/` in the key, more digits than
    // a double holds, and a date before the range of the service.
    let rows = r#"{"RowKey":"good","v":1.5}
        {"RowKey":"good","v":2}
        {"RowKey":null}
        {"RowKey":"a/b"}
        {"RowKey":"digits","v":0.12345678901234567890123}
        {"RowKey":"early","v":"1500-01-01T00:00:00Z","v@odata.type":"Edm.DateTime"}"#;
    stores.workspace.write("rows.ndjson", rows)?;
    let load = |options: &str| {
        stores.copy("rows.ndjson", "aztable://lake/some", &format!("add PartitionKey=p\n{options}"))
    };
    load("")?.expect(exit::REJECTED, "several rows have the key")?;
    load("bad_rows 5\n")?.expect(exit::OK, "5 skipped")?;
    stores.copy("nothing.csv", "aztable://lake/some", "")?.expect(exit::REJECTED, "allow_empty")?;
    let found = stores.entities("some")?;
    ensure!(found.len() == 1 && found[0]["v"] == 1.5, "{found:?}");
    load("rows append\n")?.expect(exit::INVALID, "rows.mode: merge").map(drop)
}
