//! Loads from files.
//!
//! `workspace.run(spec)` runs a transfer that is given as `NAME VALUE` lines. `id COLUMN` chooses the
//! document ID, and `bad_rows N` lets a load skip up to N invalid rows. `.expect(code, text)` checks the exit
//! code and that stderr contains `text`.
//!
//! `server.count(index, query)` counts documents, `server.sum(index, field)` adds up a field, and
//! `server.indexes(prefix)` counts indexes. The default mode, `replace`, fills a new index and then moves an
//! alias to it, so a count of one index shows that nothing was left behind.

use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::server::SearchServer;
use crate::support::{Run, Workspace, exit, stdout_of};

/// Runs a spec as a task of the given run.
fn run_as(workspace: &Workspace, run: &str, spec: &str) -> Result<Run> {
    Run::of(workspace.command(spec)?.env("BERTH_RUN_ID", run))
}

pub(super) fn identical_rows_stay_apart(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    workspace.write("sales.csv", format!("day,item,n\n{}", "2026-01-01,tea,1\n".repeat(3)))?;
    for _ in 0..2 {
        let run = workspace.run("from sales.csv\nto es://search/sales\nverify read_back\n")?;
        run.expect(exit::OK, "and read back")?.expect_output("rows", 3)?;
        ensure!(server.count("sales", "item:tea")? == 3 && server.indexes("sales")? == 1);
    }
    workspace.run("from sales.csv\nto es://search/sales\nrows merge\n")?.expect(exit::INVALID, "set `id`")?;
    workspace
        .run("from sales.csv\nto es://search/sales\nrows merge\nid day\n")?
        .expect(exit::INVALID, "loaded with no key")?;
    Ok(())
}

pub(super) fn mapping_holds_all_values(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;

    // Only the last row, beyond the first batch of 2,000, shows that `price` and `zip` are not integers.
    let rows: String = (1..=2500).map(|id| format!("{id},10,1,2026-01-31 02:00:00+00\n")).collect();
    workspace.write("in/a.csv", format!("id,price,zip,at\n{rows}2501,0.5,00123,\"\"\n"))?;
    stdout_of(Command::new("gzip").arg(workspace.path("in/a.csv")))?;
    let line =
        r#"{"id":9007199254740993,"price":0.25,"size":{"w":[1,1.5]},"mixed":[1,"a"],"odd":[{"a":1},2]}"#;
    workspace.write("b.ndjson", line)?;

    let spec = "to es://search/prices\nid id\nverify read_back\n";
    let csv = format!("from in/\n{spec}types at=date\n");
    workspace
        .run(&format!("{csv}exact true\n"))?
        .expect(exit::REJECTED, "`at`: an empty string became null")?;
    ensure!(server.indexes("prices")? == 0);

    workspace.run(&csv)?.expect_output("rows", 2501)?.expect_output("altered", 1)?;
    workspace
        .run(&format!("from b.ndjson\n{spec}rows merge\n"))?
        .expect(exit::OK, "`odd`: stored, but not searchable")?;
    server.expect_types("prices", &[("id", "long"), ("price", "double"), ("zip", "text"), ("at", "date")])?;

    // The prices are 2,500 * 10 + 0.5 + 0.25, and the widths 1 + 1.5.
    ensure!(server.sum("prices", "price")? == 25_000.75 && server.sum("prices", "size.w")? == 2.5);
    ensure!(
        server.count("prices", "zip.keyword:00123")? == 1 && server.count("prices", "at:2026-01-31")? == 2500
    );
    ensure!(server.source("prices", "9007199254740993")? == line);
    Ok(())
}

pub(super) fn other_delimiter_is_detected(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    workspace.write("items.csv", "id;item\n1;tea\n")?;
    let spec = "from items.csv\nto es://search/items\nid id\n";
    workspace.run(spec)?.expect(exit::OK, "1 row")?;
    ensure!(server.source("items", "1")? == r#"{"id":1,"item":"tea"}"#);
    Ok(())
}

pub(super) fn duplicate_ids_are_rejected(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;

    // The last three rows are bad: a repeated ID, no ID, and a missing field.
    workspace.write("a.csv", "id,name\n1,first\n2,other\n1,second\n,nameless\n3\n")?;
    let spec = "from a.csv\nto es://search/twins\nid id\nrows merge\n";
    workspace
        .run(&format!("{spec}bad_rows 2\n"))?
        .expect(exit::REJECTED, "line 4: an earlier row has the same document ID `1`")?;
    ensure!(server.count("twins", "*")? == 0);
    let run = workspace.run(&format!("{spec}bad_rows 3\n"))?;
    run.expect_output("rows", 2)?.expect_output("bad", 3)?.expect_output("skipped", 3)?;
    ensure!(server.count("twins", "*")? == 2 && server.count("twins", "name:first")? == 1);
    let bad = String::from_utf8(workspace.read("bad-rows.csv")?)?;
    ensure!(
        bad.starts_with("id,name,reason\n") && bad.contains("\n1,second,") && bad.contains("\n,nameless,"),
        "{bad}"
    );
    Ok(())
}

pub(super) fn existing_mapping_never_changes_values_silently(server: &SearchServer) -> Result<()> {
    let properties = json!({
        "id": { "type": "long" },
        "n": { "type": "long", "ignore_malformed": true },
        "rate": { "type": "float" },
        "code": { "type": "keyword", "ignore_above": 3 },
        "host": { "type": "ip", "ignore_malformed": true },
        "peer": { "type": "ip" },
    });
    server.put("/lossy", &json!({ "mappings": { "dynamic": false, "properties": properties } }))?;
    let workspace = server.workspace()?;

    // The first three rows are bad. The fourth is stored with four alterations: `rate` is rounded, and
    // `code`, `host` and `extra` are not indexed.
    let lines = [
        r#"{"id":1,"n":10.5}"#,
        r#"{"id":2,"n":"many"}"#,
        r#"{"id":3,"peer":"nowhere"}"#,
        r#"{"id":4,"n":7,"rate":16777217.123,"code":"long","host":"nowhere","extra":1}"#,
    ];
    workspace.write("a.ndjson", lines.join("\n"))?;
    let spec = "from a.ndjson\nto es://search/lossy\nid id\nrows merge\n";
    workspace.run(spec)?.expect(exit::REJECTED, "the `long` field `n` cannot hold 10.5")?;
    ensure!(server.count("lossy", "*")? == 0);
    let run = workspace
        .run(&format!("{spec}bad_rows 3\n"))?
        .expect_output("rows", 1)?
        .expect_output("altered", 4)?;
    for field in ["rate", "code", "host", "extra"] {
        ensure!(run.stderr.contains(&format!("`{field}`")), "{field}: {run:?}");
    }
    ensure!(server.count("lossy", "*")? == 1 && server.sum("lossy", "n")? == 7.0);

    // A replacement can change the type, so that the first row fits too: 10.5 + 7.
    workspace
        .run("from a.ndjson\nto es://search/lossy\nid id\ntypes n=double\nbad_rows 2\n")?
        .expect(exit::OK, "")?;
    ensure!(server.sum("lossy", "n")? == 17.5);
    Ok(())
}

pub(super) fn replace_keeps_settings_mappings_and_aliases(server: &SearchServer) -> Result<()> {
    let analysis = json!({ "analyzer": { "plain": { "tokenizer": "standard" } } });
    let mappings = json!({ "_meta": { "owner": "ops" }, "properties": { "name": { "type": "text", "analyzer": "plain" } } });
    let aliases = json!({ "anns": { "filter": { "term": { "name": "Ann" } } } });
    let settings = json!({ "number_of_shards": 2, "analysis": analysis });
    server.put("/people", &json!({ "settings": settings, "mappings": mappings, "aliases": aliases }))?;
    server.put("/people/_doc/old?refresh", &json!({ "name": "Ann" }))?;

    let workspace = server.workspace()?;
    for (rows, score) in [("1,Ann,1\n2,Bo,2\n", "long"), ("1,Ann,1.5\n", "double")] {
        workspace.write("a.csv", format!("id,name,score\n{rows}"))?;
        workspace.run("from a.csv\nto es://search/people\nid id\n")?.expect(exit::OK, "complete")?;
        server.expect_types("people", &[("score", score)])?;
        ensure!(
            server.count("people", "*")? == rows.lines().count() as u64 && server.count("anns", "*")? == 1
        );
    }

    let index = server.definition("people")?;
    ensure!(
        index["settings"]["index.number_of_shards"] == "2" && index["mappings"]["_meta"]["owner"] == "ops"
    );
    ensure!(index["mappings"]["properties"]["name"]["analyzer"] == "plain" && server.indexes("people")? == 1);

    // An index that someone else has put behind the alias is not deleted.
    server.put("/crew-v1", &json!({ "aliases": { "crew": {} } }))?;
    workspace.run("from a.csv\nto es://search/crew\n")?.expect(exit::OK, "complete")?;
    ensure!(server.count("crew", "*")? == 1 && server.definition("crew-v1")?["aliases"] == json!({}));
    Ok(())
}

pub(super) fn replace_applies_templates(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    workspace.write("a.csv", "code\n1\n")?;
    for (name, pattern) in [("exact", "exact"), ("prefixed", "prefixed*")] {
        let alias = format!("all-{name}");
        let template = json!({ "mappings": { "properties": { "code": { "type": "keyword" } } }, "aliases": { &alias: {} } });
        server.put(
            &format!("/_index_template/{name}"),
            &json!({ "index_patterns": [pattern], "template": template }),
        )?;
        for _ in 0..2 {
            workspace.run(&format!("from a.csv\nto es://search/{name}\n"))?.expect(exit::OK, "complete")?;
            server.expect_types(name, &[("code", "keyword")])?;
            ensure!(server.count(&alias, "*")? == 1);
        }
    }
    Ok(())
}

pub(super) fn replace_refuses_an_empty_source(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    let spec = "from a.csv\nto es://search/stock\nid id\nbad_rows 1\n";
    workspace.write("a.csv", "id,n\n1,1\n")?;
    workspace.run(spec)?.expect(exit::OK, "complete")?;
    for text in ["", "id,n\n,1\n", "id,n\n"] {
        workspace.write("a.csv", text)?;
        workspace.run(spec)?.expect(exit::REJECTED, "allow_empty")?;
        ensure!(server.count("stock", "*")? == 1 && server.indexes("stock")? == 1);
    }
    workspace.run(&format!("{spec}allow_empty true\n"))?.expect(exit::OK, "0 rows")?;
    ensure!(server.count("stock", "*")? == 0);
    Ok(())
}

pub(super) fn transforms_apply_to_json(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    workspace.write("spec/mask_key", "a secret that is long enough to be a key")?;
    workspace.write("regions.csv", "region,country\n7,Chile\n")?;
    workspace.write(
        "a.ndjson",
        "{\"_id\":1,\"tags\":[1,2]}\n{\"_id\":2,\"mail\":\"a@b\",\"region\":7,\"pin\":1}\n",
    )?;

    let spec = "from a.ndjson\nto es://search/masked\nid _id\nmask_key key\ndrop pin\nrename tags=labels\nadd day=2026-01-31\n\
                lookup regions.csv\nby region\ntake country\n";
    workspace.run(&format!("{spec}mask email\n"))?.expect(exit::INVALID, "`email`")?;
    workspace.run(&format!("{spec}mask mail\n"))?.expect(exit::OK, "2 rows")?;

    let [first, second] = ["1", "2"].map(|id| server.get(&format!("/masked/_source/{id}")));
    let first = first?;
    let second = second?;
    ensure!(
        first["labels"] == json!([1, 2]) && first["day"] == "2026-01-31" && first.get("mail").is_none(),
        "{first}"
    );
    ensure!(second["country"] == "Chile" && second.get("pin").is_none(), "{second}");
    ensure!(second["mail"].as_str().is_some_and(|mail| !mail.contains('@')), "{second}");

    workspace.write("a.ndjson", "{\"user.pin\":1}\n{\"user\":{\"pin\":2}}\n")?;
    workspace
        .run("from a.ndjson\nto es://search/masked\ndrop user.pin\n")?
        .expect(exit::INVALID, "only top-level")?;
    Ok(())
}

pub(super) fn append_adds_rows_once_per_run(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    let spec = "from a.csv\nto es://search/visits\nrows append\n";
    workspace.write("a.csv", "page\nhome\nhome\n")?;

    // Runs 1 and 2 and a transfer without a run ID add two rows each. The retry of run 1 adds none.
    run_as(&workspace, "1", spec)?.expect(exit::OK, "2 rows")?;
    run_as(&workspace, "2", spec)?.expect(exit::OK, "2 rows")?;
    run_as(&workspace, "1", spec)?.expect(exit::OK, "already appended")?;
    workspace.run(spec)?.expect(exit::OK, "2 rows")?;
    ensure!(server.count("visits", "*")? == 6);

    let keyed = "from a.csv\nto es://search/orders\nrows append\nid id\n";
    workspace.write("a.csv", "id,n\n1,1\n")?;
    workspace.run(keyed)?.expect(exit::OK, "1 row")?;
    workspace.write("a.csv", "id,n\n1,2\n")?;
    workspace.run(keyed)?.expect(exit::REJECTED, "a different document with the ID `1` exists")?;
    ensure!(server.sum("orders", "n")? == 1.0);
    Ok(())
}

pub(super) fn data_stream_has_no_duplicates_after_a_rollover(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    let spec = "from a.csv\nto es://search/events\nrows append\ndata_stream true\nrename at=@timestamp\n";
    let rows = "at,n\n2026-01-31T02:00:00.000001Z,1\n2026-01-31T02:00:00.000001Z,1\n";
    // The first attempt fails after the valid rows, because only the server can tell that one has no time.
    workspace.write("a.csv", format!("{rows},0.5\n"))?;
    run_as(&workspace, "1", spec)?.expect(exit::REJECTED, "timestamp")?;

    // IDs are unique only within one backing index, and the retry writes to a new one. It must nevertheless
    // add only the third row.
    server.call("POST", "/events/_rollover", &Value::Null)?;
    workspace.write("a.csv", format!("{rows}2026-02-01T00:00:00Z,0.5\n"))?;
    run_as(&workspace, "1", &format!("{spec}verify read_back\nexact true\n"))?.expect(exit::OK, "3 rows")?;
    server.call("POST", "/events/_rollover", &Value::Null)?;
    run_as(&workspace, "1", spec)?.expect(exit::OK, "already appended")?;
    ensure!(server.count("events", "*")? == 3 && server.sum("events", "n")? == 2.5);
    ensure!(server.get("/_resolve/index/events")?["data_streams"][0]["name"] == "events");
    workspace.run("from a.csv\nto es://search/events\n")?.expect(exit::INVALID, "it is a data stream")?;
    workspace
        .run("from a.csv\nto es://search/events\nrows append\ndata_stream true\n")?
        .expect(exit::INVALID, "`@timestamp`")?;
    Ok(())
}

pub(super) fn ambiguous_destinations_are_refused(server: &SearchServer) -> Result<()> {
    server
        .put("/year-1", &json!({ "aliases": { "years": {}, "view": { "filter": { "match_all": {} } } } }))?;
    server.put("/year-2", &json!({ "aliases": { "years": {} } }))?;
    let workspace = server.workspace()?;
    workspace.write("a.csv", "n\n1\n")?;
    for name in ["years", "view", "year-*", "year-1,year-2", "_all", ""] {
        workspace.run(&format!("from a.csv\nto es://search/{name}\n"))?.expect(exit::INVALID, "index")?;
    }
    ensure!(server.indexes("year")? == 2);
    Ok(())
}
