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

    // An append leaves the documents of other programs where they are.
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

pub(super) fn merge_finds_a_misplaced_document_among_thousands(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    let mut body = String::new();
    for n in 0..3000 {
        let id = if n == 1500 { "stray".to_owned() } else { n.to_string() };
        body += &format!("{}\n{}\n", json!({ "index": { "_id": id } }), json!({ "sku": n.to_string() }));
    }

    // The last two cannot be searched for a key, so all their documents are read.
    for (index, sku) in [
        ("by-number", json!({ "type": "long" })),
        ("by-subfield", json!({ "type": "text", "fields": { "raw": { "type": "keyword" } } })),
        ("by-text", json!({ "type": "text" })),
        ("by-unindexed", json!({ "type": "keyword", "index": false })),
    ] {
        server.put(&format!("/{index}"), &json!({ "mappings": { "properties": { "sku": sku } } }))?;
        server.request("POST", &format!("/{index}/_bulk?refresh"), body.as_bytes())?;
        workspace.write("a.csv", "sku,note\n7,new\n1500,new\n")?;
        let run = workspace.run(&format!("from a.csv\nto es://search/{index}\nid sku\nrows merge\n"))?;
        run.expect(exit::INVALID, "its document `stray`")?;
        ensure!(server.count(index, "*")? == 3000 && server.count(index, "note:new")? == 0);
    }

    // It is no obstacle to a merge of other keys.
    workspace.write("a.csv", "sku,note\n7,new\n")?;
    workspace.run("from a.csv\nto es://search/by-number\nid sku\nrows merge\n")?.expect(exit::OK, "")?;
    ensure!(server.count("by-number", "*")? == 3000 && server.count("by-number", "note:new")? == 1);
    Ok(())
}

pub(super) fn copy_answers_the_same_queries(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    // Unlike the default analyzer, this one keeps upper case.
    let settings = json!({ "analysis": { "analyzer": { "words": { "tokenizer": "standard" } } } });
    let mappings = json!({ "properties": {
        "lines": { "type": "nested", "properties": { "n": { "type": "integer" } } },
        "place": { "type": "geo_point" },
        "code": { "type": "keyword" },
        "title": { "type": "text", "analyzer": "words", "fields": { "raw": { "type": "keyword" } } },
        "at": { "type": "date" },
        "unused": { "type": "ip" },
    } });
    let place = json!({ "lat": 1.5, "lon": 2.5 });
    let document =
        json!({ "lines": [{ "n": 1 }], "place": place, "code": "A-1", "title": "Rust b", "at": 0 });
    server.put("/typed", &json!({ "settings": settings, "mappings": mappings }))?;
    server.put("/typed/_doc/1?refresh", &document)?;
    let copy = |to: &str, options: &str| {
        workspace.run(&format!("from es://search/typed\nto es://search/{to}\n{options}"))
    };

    let query = json!({ "query": { "bool": { "filter": [
        { "term": { "code": "A-1" } },
        { "term": { "title": "Rust" } },
        { "term": { "title.raw": "Rust b" } },
        { "range": { "at": { "lt": "1970-01-02" } } },
        { "geo_distance": { "distance": "1km", "place": place } },
        { "nested": { "path": "lines", "query": { "term": { "lines.n": 1 } } } },
    ] } } });
    for (to, mode) in
        [("replaced", "replace"), ("replaced", "replace"), ("merged", "merge"), ("merged", "merge")]
    {
        copy(to, &format!("rows {mode}\nexact true\nverify read_back\n"))?.expect(exit::OK, "")?;
        ensure!(server.call("POST", &format!("/{to}/_count"), &query)?["count"] == 1, "{to}");
    }

    copy("reshaped", "rename code=sku\ntypes title=keyword\n")?.expect(exit::OK, "")?;
    server.expect_types("reshaped", &[("sku", "keyword"), ("title", "keyword"), ("unused", "ip")])?;

    // A merge cannot change the type that an earlier load has derived, but a replacement can.
    workspace.write("a.ndjson", r#"{"_id":"2","code":"B-2"}"#)?;
    workspace.run("from a.ndjson\nto es://search/inferred\nid _id\n")?.expect(exit::OK, "")?;
    copy("inferred", "rows merge\ndrop title\n")?
        .expect(exit::REJECTED, "`code` is `keyword` in the source")?;
    ensure!(server.count("inferred", "*")? == 1);
    copy("inferred", "")?.expect(exit::OK, "")?;
    server.expect_types("inferred", &[("code", "keyword")])
}

pub(super) fn copy_refuses_what_it_cannot_read_until_it_is_dropped(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    server.put("/hidden", &json!({ "mappings": { "_source": { "excludes": ["body", "user.p*"] } } }))?;
    let document = json!({ "n": 1, "body": "text", "user": { "name": "Ann", "pin": 7 } });
    server.put("/hidden/_doc/1?refresh&routing=north", &document)?;
    let copy =
        |to: &str, options: &str| workspace.run(&format!("from es://search/hidden\nto {to}\n{options}"));

    let mut options = String::new();
    for field in ["body", "user.pin", "_routing"] {
        copy("es://search/shown", &options)?.expect(exit::REJECTED, &format!("`{field}`"))?;
        ensure!(server.indexes("shown")? == 0);
        options += &format!("drop {field}\n");
    }
    copy("es://search/shown", &options)?.expect(exit::OK, "")?;
    ensure!(server.get("/shown/_source/1")? == json!({ "n": 1, "user": { "name": "Ann" } }));

    copy("out.ndjson", "")?.expect(exit::REJECTED, "`body`")?;
    copy("out.ndjson", "drop body\ndrop user\ndrop m\n")?.expect(exit::INVALID, "cannot drop `m`")?;
    copy("out.ndjson", "drop body\ndrop user\n")?.expect(exit::OK, "")?;
    ensure!(workspace.read("out.ndjson")? == b"{\"_id\":\"1\",\"n\":1}\n");
    Ok(())
}

pub(super) fn small_numbers_in_date_fields_are_bad_rows(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    let fields = json!({ "at": { "type": "date" }, "seconds": { "type": "date", "format": "epoch_second" } });
    server.put("/epochs", &json!({ "mappings": { "properties": fields } }))?;
    workspace.write(
        "a.ndjson",
        r#"{"at":20260131} {"at":1769817600} {"at":1769817600000,"seconds":1769817600}"#.replace(' ', "\n"),
    )?;

    let spec = "from a.ndjson\nto es://search/epochs\n";
    workspace.run(spec)?.expect(exit::REJECTED, "as milliseconds since 1970")?;
    ensure!(server.count("epochs", "*")? == 0);
    workspace.run(&format!("{spec}bad_rows 2\n"))?.expect(exit::OK, "")?;
    ensure!(server.count("epochs", "*")? == 1 && server.count("epochs", "at:2026-01-31")? == 1);
    Ok(())
}

pub(super) fn replace_leaves_no_alias_with_the_old_documents(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    server.put("/shared-v1", &json!({ "aliases": { "shared-write": {}, "shared-read": {} } }))?;
    workspace.write("a.csv", "n\n1\n")?;
    let replace = |name: &str| workspace.run(&format!("from a.csv\nto es://search/{name}\n"));

    replace("shared-write")?.expect(exit::REJECTED, "the alias `shared-read` would stay")?;
    ensure!(server.count("shared-write", "*")? == 0);
    replace("shared-v1")?.expect(exit::OK, "")?;
    ensure!(server.count("shared-write", "*")? == 1 && server.count("shared-read", "*")? == 1);
    Ok(())
}

pub(super) fn ingest_pipeline_fails_only_an_exact_load(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    server.put("/_ingest/pipeline/empty", &json!({ "processors": [] }))?;
    server.put("/piped", &json!({ "settings": { "default_pipeline": "empty" } }))?;
    workspace.write("a.csv", "n\n1\n")?;
    let spec = "from a.csv\nto es://search/piped\n";

    workspace.run(&format!("{spec}exact true\n"))?.expect(exit::REJECTED, "ingest pipeline `empty`")?;
    ensure!(server.count("piped", "*")? == 0);
    workspace.run(spec)?.expect(exit::OK, "ingest pipeline `empty`")?;
    ensure!(server.count("piped", "*")? == 1);
    Ok(())
}
