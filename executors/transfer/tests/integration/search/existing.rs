//! Loads into indexes whose documents, mappings or aliases come from another program.

use anyhow::{Result, ensure};
use serde_json::json;

use super::server::SearchServer;
use crate::support::exit;

pub(super) fn merge_refuses_documents_that_it_would_duplicate(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    workspace.write("a.ndjson", r#"{"id":1,"note":"new"}"#)?;

    for (index, path, cause) in [
        ("generated", "_doc?", "has the `id` `1`"),
        ("other-ids", "_doc/user-1?", "has the `id` `1`"),
        ("routed", "_doc/1?routing=north&", "custom routing"),
    ] {
        server.put(&format!("/{index}"), &json!({ "settings": { "number_of_shards": 3 } }))?;
        let write = || server.call("POST", &format!("/{index}/{path}refresh=false"), &json!({ "id": 1 }));
        let load = |mode: &str| {
            workspace.run(&format!("from a.ndjson\nto es://search/{index}\nid id\nrows {mode}\n"))
        };

        write()?;
        load("merge")?.expect(exit::INVALID, cause)?;
        ensure!(server.count(index, "*")? == 1 && server.count(index, "note:new")? == 0);

        load("replace")?.expect(exit::OK, "")?;
        load("merge")?.expect(exit::OK, "")?;

        // The key that those loads have recorded says nothing about later writers.
        write()?;
        load("merge")?.expect(exit::INVALID, cause)?;
    }

    server.put("/padded/_doc/1.0", &json!({ "id": 1 }))?;
    let run = workspace.run("from a.ndjson\nto es://search/padded\nid id\nrows merge\n")?;
    run.expect(exit::INVALID, "`1.0` would be added a second time, as `1`")?;

    // Appended rows fill the sample of the latest documents.
    server.put("/buried", &json!({ "settings": { "max_result_window": 2 } }))?;
    server.call("POST", "/buried/_doc", &json!({ "id": 1 }))?;
    workspace.write("b.csv", "id\n2\n3\n4\n")?;
    workspace.run("from b.csv\nto es://search/buried\nid id\nrows append\n")?.expect(exit::OK, "")?;
    let run = workspace.run("from a.ndjson\nto es://search/buried\nid id\nrows merge\n")?;
    run.expect(exit::INVALID, "has the `id` `1`")?;
    Ok(())
}

pub(super) fn merge_accepts_documents_whose_ids_are_their_keys(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    let merge = |index: &str, key: &str| {
        let run = workspace
            .run(&format!("from a.csv\nto es://search/{index}\nid {key}\nrows merge\nexact true\n"))?;
        run.expect(exit::OK, "")
    };

    // Routing is harmless with one shard, or if it is the ID. A document without the key is no version of a row.
    workspace.write("a.csv", "id,note\n1,new\n2,new\n")?;
    for (index, shards, routing) in [("one-shard", 1, "north"), ("routed-by-id", 3, "1")] {
        let settings = json!({ "number_of_shards": shards, "max_result_window": 50 });
        server.put(&format!("/{index}"), &json!({ "settings": settings }))?;
        server.put(&format!("/{index}/_doc/1?routing={routing}"), &json!({ "id": 1 }))?;
        server.put(&format!("/{index}/_doc/2"), &json!({ "note": "old" }))?;
        server.put(&format!("/{index}/_doc/settings"), &json!({ "note": "other" }))?;
        merge(index, "id")?;
        ensure!(server.count(index, "*")? == 3 && server.count(index, "note:new")? == 2);
    }

    // As text, these are different keys.
    server.put("/codes/_doc/1.0", &json!({ "id": "1.0" }))?;
    merge("codes", "id")?;
    ensure!(server.count("codes", "*")? == 3);

    // These keys are stored in another notation than that of their IDs.
    let fields = json!({ "at": { "type": "date" }, "ok": { "type": "boolean" }, "n": { "type": "double" } });
    server.put("/notations", &json!({ "mappings": { "properties": fields } }))?;
    let long = "x".repeat(600);
    workspace.write("a.csv", format!("at,ok,n,name\n2026-01-31 10:00:00,t,.5,a\n2026-01-31,f,1,{long}\n"))?;
    for _ in 0..2 {
        merge("notations", "at,ok,n,name")?;
    }
    ensure!(server.count("notations", "*")? == 2);
    Ok(())
}

pub(super) fn copy_reports_changed_types(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    let mappings = json!({ "properties": {
        "lines": { "type": "nested", "properties": { "n": { "type": "integer" } } },
        "place": { "type": "geo_point" },
        "code": { "type": "keyword" },
        "title": { "type": "text", "fields": { "raw": { "type": "keyword" } } },
        "unused": { "type": "ip" },
    } });
    let document =
        json!({ "lines": [{ "n": 1 }], "place": { "lat": 1.5, "lon": 2.5 }, "code": "A-1", "title": "a b" });
    server.put("/typed", &json!({ "mappings": mappings }))?;
    server.put("/typed/_doc/1?refresh", &document)?;
    let copy = |to: &str, options: &str| {
        workspace.run(&format!("from es://search/typed\nto es://search/{to}\n{options}"))
    };

    copy("inferred", "exact true\n")?.expect(exit::REJECTED, "`keyword` became `text`")?;
    ensure!(server.indexes("inferred")? == 0);
    copy("inferred", "")?
        .expect(exit::OK, "`lines`: `nested` became `object`")?
        .expect(exit::OK, "`place`: `geo_point` became `object`")?
        .expect(exit::OK, "`title.raw`: the `keyword` multi-field is missing")?
        .expect_output("altered", 4)?;

    // Both remedies work.
    copy(
        "declared",
        "types lines=nested\ntypes place=geo_point\ntypes code=keyword\ndrop title\nexact true\n",
    )?
    .expect(exit::OK, "")?;
    server.put("/prepared", &json!({ "mappings": mappings }))?;
    copy("prepared", "exact true\n")?.expect(exit::OK, "")?;
    server.expect_types("prepared", &[("lines", "nested"), ("place", "geo_point"), ("code", "keyword")])
}

pub(super) fn small_numbers_in_date_fields_are_reported(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    let fields = json!({ "at": { "type": "date" }, "seconds": { "type": "date", "format": "epoch_second" } });
    server.put("/epochs", &json!({ "mappings": { "properties": fields } }))?;
    workspace.write(
        "a.ndjson",
        r#"{"at":20260131} {"at":1769817600} {"at":1769817600000,"seconds":1769817600}"#.replace(' ', "\n"),
    )?;

    let run = workspace.run("from a.ndjson\nto es://search/epochs\n")?;
    run.expect(exit::OK, "2 values of `at`: a number was indexed as milliseconds")?
        .expect_output("altered", 2)?;
    ensure!(server.count("epochs", "at:[1970-01-01 TO 1970-02-01]")? == 2);
    Ok(())
}

pub(super) fn replace_names_the_aliases_that_stay_behind(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    server.put("/shared-v1", &json!({ "aliases": { "shared-write": {}, "shared-read": {} } }))?;
    workspace.write("a.csv", "n\n1\n")?;
    let spec = "from a.csv\nto es://search/shared-write\n";

    workspace.run(&format!("{spec}exact true\n"))?.expect(exit::REJECTED, "the alias `shared-read` stays")?;
    ensure!(server.count("shared-write", "*")? == 0);
    workspace
        .run(spec)?
        .expect(exit::OK, "the alias `shared-read` stays with the old documents in `shared-v1`")?;
    ensure!(server.count("shared-write", "*")? == 1 && server.count("shared-read", "*")? == 0);
    Ok(())
}
