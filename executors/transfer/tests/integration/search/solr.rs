//! Transfers with Solr, checked with `curl`. `BERTH_TEST_SOLR` is a directory with Solr's JAR files.
//!
//! `server.workspace(cores)` creates these cores, and `server.count(core, query)` counts committed documents.
//! `workspace.run(spec)` runs a transfer that is given as `NAME VALUE` lines. `.expect(code, text)` checks
//! the exit code and that stderr contains `text`. In the schema, a field that ends in `_i` is an integer, and
//! one that ends in `_s` a string.

use std::process::Stdio;

use anyhow::{Result, ensure};
use serde_json::json;

use super::tables::Source;
use super::{Case, run_cases};
use crate::pages::write_site;
use crate::support::{exit, wait_for};
use server::SolrServer;

pub(crate) mod server;

const CASES: &[(&str, Case<SolrServer>)] = cases![
    fields_hold_all_values,
    fields_follow_column_types,
    replace_deletes_and_merge_keeps_other_documents,
    values_never_change_silently,
    rejected_batches_are_bisected,
    unique_key_is_never_overwritten,
    merge_refuses_documents_that_it_would_duplicate,
    new_mask_is_refused_while_clear_text_remains,
    killed_loads_leave_nothing_missing_or_duplicated,
    errors_name_a_remedy,
    pages_are_joined_and_searchable,
    collections_are_read_completely,
    copy_keeps_field_types_and_refuses_unstored_fields,
];

#[test]
fn transfers_with_solr() -> Result<()> {
    SolrServer::start()?.map_or(Ok(()), |server| run_cases(&server, CASES))
}

/// Returns a CSV file with these IDs, all of which have the value `version`.
fn numbered(ids: std::ops::Range<u32>, version: u32) -> String {
    ids.fold("id,version\n".to_owned(), |text, id| text + &format!("{id},{version}\n"))
}

fn fields_hold_all_values(server: &SolrServer) -> Result<()> {
    let workspace = server.workspace(&["shapes"])?;
    let first = json!({ "id": 1, "price": 10, "user": { "name": "Ann Lee", "set": 1 }, "tags": "a" });
    let second =
        json!({ "id": "a,b &c", "price": 10.5, "at": "2026-01-31T02:00:00+02:00", "tags": ["b", "c"] });
    workspace.write("a.ndjson", format!("{first}\n{second}\n"))?;

    let spec = "from a.ndjson\nto solr://solr/shapes\ntypes tags=string\nexact true\nverify read_back\n";
    workspace.run(spec)?.expect(exit::OK, "2 rows")?;

    let expected = json!([
        { "id": "1", "price": 10.0, "user.name": "Ann Lee", "user.set": 1, "tags": ["a"] },
        { "id": "a,b &c", "price": 10.5, "at": "2026-01-31T00:00:00Z", "tags": ["b", "c"] },
    ]);
    assert_eq!(server.documents("shapes")?, expected);
    ensure!(
        server.count("shapes", "price:{10 TO 11}")? == 1 && server.count("shapes", "user.name:lee")? == 1
    );

    workspace
        .run("from a.ndjson\nto solr://solr/shapes\ntypes price=plong\n")?
        .expect(exit::INVALID, "`pdouble`")?;
    workspace
        .run("from a.ndjson\nto solr://solr/shapes\ntypes prize=plong\n")?
        .expect(exit::INVALID, "no such field")?;
    Ok(())
}

fn fields_follow_column_types(server: &SolrServer) -> Result<()> {
    let Source { workspace, database: _database } = Source::start(
        server.workspace(&["columns"])?,
        r#"CREATE TABLE t (sku int PRIMARY KEY, price numeric, zip text, ok bool, at timestamptz, data bytea,
                           sizes int[], extra jsonb, unset date);
           INSERT INTO t VALUES (7, 10, '123', true, '2026-01-31 01:00+01', 'ab', '{1,2}', '{"a":1.5}', NULL)"#,
    )?;
    workspace
        .run("from pg://crm/t\nto solr://solr/columns\nexact true\nverify read_back\n")?
        .expect(exit::OK, "1 row")?;
    let expected = json!([{
        "id": "7", "sku": 7, "price": 10.0, "zip": "123", "ok": true, "at": "2026-01-31T00:00:00Z",
        "data": "YWI=", "sizes": [1, 2], "extra.a": 1.5,
    }]);
    assert_eq!(server.documents("columns")?, expected);
    ensure!(server.get("/columns/schema/fields/unset")?["field"]["type"] == "pdate");
    Ok(())
}

fn replace_deletes_and_merge_keeps_other_documents(server: &SolrServer) -> Result<()> {
    let workspace = server.workspace(&["modes"])?;
    let load = |content: &str, options: &str| {
        workspace.write("a.csv", content)?;
        workspace.run(&format!("from a.csv\nto solr://solr/modes\n{options}"))
    };
    load(&numbered(0..4500, 1), "")?.expect(exit::OK, "")?;

    // The merge overwrites the last ten documents, and adds ten.
    load(&numbered(4490..4510, 2), "rows merge\n")?.expect(exit::OK, "20 rows")?;
    ensure!(server.count("modes", "version:1")? == 4490 && server.count("modes", "version:2")? == 20);

    // `replace`, the default, deletes all other documents, even one that is not yet committed.
    server.post("/modes/update", &json!([{ "id": "uncommitted" }]))?;
    load(&numbered(0..3, 3), "")?.expect(exit::OK, "3 rows")?;
    ensure!(server.count("modes", "*:*")? == 3 && server.count("modes", "version:3")? == 3);
    load("id,version\n", "")?.expect(exit::REJECTED, "allow_empty")?;
    ensure!(server.count("modes", "*:*")? == 3);
    load("version\n4\n4\n", "")?.expect(exit::OK, "2 rows")?;
    ensure!(server.count("modes", "version:4")? == 2, "identical rows without a key stay apart");
    load("id,version\n", "allow_empty true\n")?.expect(exit::OK, "")?;
    ensure!(server.count("modes", "*:*")? == 0);
    Ok(())
}

fn values_never_change_silently(server: &SolrServer) -> Result<()> {
    let workspace = server.workspace(&["values"])?;
    let load = |document: &str, options: &str| {
        workspace.write("a.ndjson", format!("{{\"id\":0}}\n{{\"id\":1,{document}}}\n"))?;
        workspace.run(&format!("from a.ndjson\nto solr://solr/values\n{options}"))
    };
    for (document, message) in [
        (r#""n_i":10.5"#, "it has a fraction"),
        (r#""n_i":[1,2]"#, "multiValued"),
        (r#""first name":"Ann""#, "use `rename`"),
        (r#""_version_":-1"#, "reserved"),
    ] {
        load(document, "")?.expect(exit::REJECTED, message)?;
    }

    let micros = r#""at":"2026-01-31T00:00:00.0001Z""#;
    load(micros, "")?.expect(exit::REJECTED, "cast: {at: round}")?;

    // Solr cannot keep these as they are: an empty string, an ignored field, and an array of objects.
    let lossy = [r#""a_s":"""#, r#""ignored_a":1"#, r#""a":[{"b":1}]"#];
    for document in lossy {
        load(document, "exact true\n")?.expect(exit::REJECTED, "cannot make an exact copy")?;
    }
    server.post("/values/update", &json!({ "commit": {} }))?;
    ensure!(server.count("values", "*:*")? == 0, "nothing is written before all rows are checked");
    load(&lossy.join(","), "verify read_back\n")?
        .expect(exit::OK, "")?
        .expect_output("altered", lossy.len())?;

    load(micros, "cast at=round, zone=UTC\n")?.expect(exit::OK, "")?;
    ensure!(server.count("values", r#"at:"2026-01-31T00:00:00Z""#)? == 1);

    // The server alters this field on its own, which only reading back reveals.
    load(r#""trimmed":" a ""#, "verify read_back\n")?.expect(exit::REJECTED, "the document `1` differs")?;
    Ok(())
}

fn rejected_batches_are_bisected(server: &SolrServer) -> Result<()> {
    let workspace = server.workspace(&["bisected"])?;

    // Only the server knows that a term cannot be this long. It fails the whole batch, so the load must
    // search for the bad IDs 7 and 27, which are on lines 9 and 29.
    let value = |id: u32| if id % 20 == 7 { "x".repeat(40_000) } else { "fine".to_owned() };
    workspace.write(
        "a.csv",
        (0..40).fold("id,a_s\n".to_owned(), |text, id| text + &format!("{id},{}\n", value(id))),
    )?;
    let spec = "from a.csv\nto solr://solr/bisected\nverify read_back\n";
    workspace.run(spec)?.expect(exit::REJECTED, "a.csv, line 9")?;
    workspace.run(&format!("{spec}bad_rows 2\n"))?.expect(exit::OK, "38 rows")?.expect_output("bad", 2)?;
    ensure!(server.count("bisected", "*:*")? == 38 && server.count("bisected", "id:(7 27)")? == 0);
    ensure!(String::from_utf8(workspace.read("bad-rows.csv")?)?.contains("a.csv, line 29"));
    Ok(())
}

fn unique_key_is_never_overwritten(server: &SolrServer) -> Result<()> {
    let workspace = server.workspace(&["keys"])?;
    workspace.write("a.csv", "id,sku\n1,a\n1,b\n")?;
    let spec = "from a.csv\nto solr://solr/keys\n";
    workspace.run(spec)?.expect(exit::REJECTED, "the same document ID `1`")?;
    workspace.run(&format!("{spec}id sku\n"))?.expect(exit::REJECTED, "the collection's unique key")?;
    workspace.run(&format!("{spec}id sku\nrename id=n_i\n"))?.expect(exit::OK, "2 rows")?;
    let expected = json!([{ "id": "a", "n_i": 1, "sku": "a" }, { "id": "b", "n_i": 1, "sku": "b" }]);
    assert_eq!(server.documents("keys")?, expected);
    Ok(())
}

fn killed_loads_leave_nothing_missing_or_duplicated(server: &SolrServer) -> Result<()> {
    /// More than one batch of 2,000 documents.
    const ROWS: u32 = 2_100;
    let workspace = server.workspace(&["killed"])?;
    let spec = "from a.csv\nto solr://solr/killed\nat_once 1\n";
    // Each attempt has some IDs that no later one has.
    for version in 0..20 {
        workspace.write("a.csv", numbered(version..version + ROWS, version))?;
        let mut child = workspace.command(spec)?.stderr(Stdio::null()).spawn()?;
        let started = wait_for("the first batch", || {
            (server.get(&format!("/killed/get?id={version}")).ok()?["doc"]["version"] == version)
                .then_some(())
        });
        child.kill()?;
        child.wait()?;
        started?;
    }
    workspace.write("a.csv", numbered(20..20 + ROWS, 20))?;
    workspace.run(spec)?.expect(exit::OK, "")?;
    ensure!(
        server.count("killed", "*:*")? == u64::from(ROWS)
            && server.count("killed", "version:20")? == u64::from(ROWS)
    );
    Ok(())
}

fn errors_name_a_remedy(server: &SolrServer) -> Result<()> {
    let workspace = server.workspace(&["errors"])?;
    workspace.test_connection("solr")?.expect(exit::OK, "")?;
    workspace.write("a.csv", "id,a\n1,2\n")?;
    workspace.run("from a.csv\nto solr://solr/missing\n")?.expect(exit::NOT_FOUND, "solr create -c")?;
    workspace
        .run("from a.csv\nto solr://solr/a/b\n")?
        .expect(exit::INVALID, "solr://CONNECTION/COLLECTION")?;
    workspace
        .run("from a.csv\nto solr://solr/errors\ntypes a=nothing\n")?
        .expect(exit::INVALID, "'nothing' not found")?;
    Ok(())
}

fn pages_are_joined_and_searchable(server: &SolrServer) -> Result<()> {
    let Source { workspace, database } = Source::start(
        server.workspace(&["pages"])?,
        "CREATE TABLE pages (path text PRIMARY KEY, title text, text text, language char(2))",
    )?;
    write_site(&workspace)?;
    workspace.write("authors.csv", "path,author\nnews/ferry.html,Ann\n")?;
    let spec = "from site/\nextract html\nbad_rows 1\nverify read_back\n";
    let steps = "lookup authors.csv\nby path\ntake author\nrename path=url\n";
    workspace
        .run(&format!("{spec}to solr://solr/pages\n{steps}"))?
        .expect(exit::OK, "2 rows")?
        .expect_output("bad", 1)?;
    ensure!(server.count("pages", r#"+id:"news/ferry.html" +text:harbor +author:ann +language:en"#)? == 1);
    ensure!(
        server.count("pages", "title:café")? == 1 && server.count("pages", "text:(homepage imprint)")? == 0
    );
    workspace
        .run(&format!("{spec}to pg://crm/pages\n"))?
        .expect(exit::OK, "2 rows")?
        .expect_output("bad", 1)?;
    ensure!(database.sql("SELECT title FROM pages WHERE language = 'fr'")?.contains("Café"));
    Ok(())
}

fn collections_are_read_completely(server: &SolrServer) -> Result<()> {
    let workspace = server.workspace(&["origin", "copy"])?;
    workspace.write("a.csv", numbered(0..2500, 1))?;
    workspace.run("from a.csv\nto solr://solr/origin\n")?.expect(exit::OK, "")?;
    workspace.run("from solr://solr/origin\nto solr://solr/copy\nexact true\n")?.expect(exit::OK, "")?;
    ensure!(
        server.count("copy", "version:1")? == 2500
            && server.documents("copy")? == server.documents("origin")?
    );

    let nothing = "from solr://solr/origin\nto solr://solr/copy\nquery version:2\nexact true\n";
    workspace.run(&format!("{nothing}rows merge\n"))?.expect(exit::OK, "0 rows")?;
    workspace.run(nothing)?.expect(exit::REJECTED, "allow_empty")?;

    let spec = "from solr://solr/origin\nto out.ndjson\n";
    workspace.run(&format!("{spec}query id:42\n"))?.expect(exit::OK, "1 row")?;
    ensure!(workspace.read("out.ndjson")? == b"{\"id\":\"42\",\"version\":1}\n");
    workspace.run(&format!("{spec}query nothing:1\n"))?.expect(exit::INVALID, "undefined field")?;
    let unstored = json!({ "name": "body", "type": "text_general", "stored": false });
    server.post("/origin/schema", &json!({ "add-field": unstored }))?;
    workspace
        .run(&format!("{spec}exact true\n"))?
        .expect(exit::REJECTED, "`body` of solr://solr/origin is not stored")?;

    // Together, these 34 documents of 1 MiB exceed the 32 MiB of a page.
    let large = format!("{}\n", json!({ "blob": "-".repeat(1 << 20) }));
    workspace.write("large.ndjson", large.repeat(34))?;
    workspace.run("from large.ndjson\nto solr://solr/copy\n")?.expect(exit::OK, "34 rows")?;
    workspace.run("from solr://solr/copy\nto out.ndjson\n")?.expect(exit::OK, "34 rows")?;
    Ok(())
}

fn merge_refuses_documents_that_it_would_duplicate(server: &SolrServer) -> Result<()> {
    let workspace = server.workspace(&["foreign"])?;
    workspace.write("a.csv", "sku_i,note_s\n1,new\n")?;
    let merge = || workspace.run("from a.csv\nto solr://solr/foreign\nid sku_i\nrows merge\n");

    server.post("/foreign/update?commit=true", &json!([{ "id": "1", "sku_i": 1 }, { "id": "other" }]))?;
    merge()?.expect(exit::OK, "")?;

    // Each of these is followed by more documents than a page has.
    for (id, cause) in [("generated", "has the `sku_i` `1`"), ("1.0", "would be added a second time, as `1`")]
    {
        server.post("/foreign/update", &json!([{ "id": id, "sku_i": 1 }]))?;
        let later: Vec<_> = (10..2510).map(|n| json!({ "id": n.to_string(), "sku_i": n })).collect();
        server.post("/foreign/update?commit=true", &json!(later))?;
        merge()?.expect(exit::INVALID, &format!("its document `{id}` {cause}"))?;
        ensure!(server.count("foreign", "sku_i:1")? == 2);
        server.post("/foreign/update?commit=true", &json!({ "delete": [id] }))?;
    }
    merge()?.expect(exit::OK, "").map(drop)
}

fn copy_keeps_field_types_and_refuses_unstored_fields(server: &SolrServer) -> Result<()> {
    let workspace = server.workspace(&["defined", "undefined"])?;
    let schema = json!({
        "add-field": [{ "name": "code", "type": "string" }, { "name": "body", "type": "text_general", "stored": false }],
        "add-dynamic-field": { "name": "*_t", "type": "text_general", "stored": false },
    });
    server.post("/defined/schema", &schema)?;
    server.post(
        "/defined/update?commit=true",
        &json!([{ "id": "1", "code": "A-1", "body": "x", "note_t": "y" }]),
    )?;
    let copy = |options: &str| {
        workspace.run(&format!("from solr://solr/defined\nto solr://solr/undefined\n{options}"))
    };

    copy("")?.expect(exit::REJECTED, "`body`")?;
    copy("drop body\n")?.expect(exit::REJECTED, "`note_t`")?;
    ensure!(server.count("undefined", "*:*")? == 0);
    copy("drop body\ndrop note_t\nexact true\n")?.expect(exit::OK, "")?;
    ensure!(server.count("undefined", r#"code:"A-1""#)? == 1 && server.count("undefined", "code:a")? == 0);
    Ok(())
}

fn new_mask_is_refused_while_clear_text_remains(server: &SolrServer) -> Result<()> {
    let workspace = server.workspace(&["masked"])?;
    workspace.write("spec/mask_key", "secret")?;
    workspace.write("both.csv", "id,mail_s\na,clear\nb,clear\n")?;
    workspace.write("one.csv", "id,mail_s\na,clear\n")?;
    let merge = |from: &str, options: &str| {
        workspace.run(&format!("from {from}\nto solr://solr/masked\nrows merge\n{options}"))
    };

    merge("both.csv", "")?.expect(exit::OK, "")?;
    merge("one.csv", "mask mail_s\nmask_key key\n")?
        .expect(exit::REJECTED, "1 rows that this merge does not write")?;
    merge("both.csv", "mask mail_s\nmask_key key\n")?.expect(exit::OK, "")?;
    ensure!(server.count("masked", "mail_s:clear")? == 0);
    Ok(())
}
