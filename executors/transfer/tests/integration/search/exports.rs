//! Elasticsearch and OpenSearch as sources.
//!
//! `workspace.run(spec)` runs a transfer that is given as `NAME VALUE` lines. `.expect(code, text)` checks
//! the exit code and that stderr contains `text`. `es://search` is the server. Within `with_proxy`,
//! `es://proxy` reaches it through `decide`, which can fail each request.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::faults::{Action, with_proxy};
use super::server::SearchServer;
use super::tables::Source;
use crate::support::exit;

/// Adds the documents `0..count`, each with its number in `n`.
fn fill(server: &SearchServer, index: &str, count: u32) -> Result<()> {
    let body: String =
        (0..count).map(|n| format!("{{\"index\":{{\"_id\":\"{n}\"}}}}\n{{\"n\":{n}}}\n")).collect();
    let (status, text) = server.request("POST", &format!("/{index}/_bulk?refresh"), body.as_bytes())?;
    ensure!(status == 200 && text.contains("\"errors\":false"), "{text:.200}");
    Ok(())
}

pub(super) fn all_shards_are_read_from_one_snapshot(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    for (index, shards, count) in [("part-a", 2, 4500), ("part-b", 1, 2100)] {
        let definition = json!({ "settings": { "number_of_shards": shards }, "aliases": { "parts": {} } });
        server.put(&format!("/{index}"), &definition)?;
        fill(server, index, count)?;
    }

    // At the second page, delete a document and lose the response. The export must retry that page, and must
    // include the document, which its snapshot has.
    let mut pages = 0;
    let decide = |path: &str| {
        pages += u32::from(path == "/_search");
        if path != "/_search" || pages != 2 {
            return Ok(Action::Forward);
        }
        server.call("DELETE", "/part-a/_doc/4499?refresh", &Value::Null)?;
        Ok(Action::LoseResponse)
    };
    let export = || workspace.run("from es://proxy/parts\nto out.ndjson.gz\nverify read_back\n");
    with_proxy(server, &workspace, decide, export)?.expect(exit::OK, "")?.expect_output("rows", 6600)?;

    // There are 4,500 + 2,100 lines. Those of `part-b` repeat the first 2,100 of `part-a`.
    let text = workspace.sh("gunzip < out.ndjson.gz")?;
    ensure!(text.lines().count() == 6600 && text.lines().collect::<BTreeSet<_>>().len() == 4500);
    Ok(())
}

pub(super) fn documents_keep_their_ids_and_digits(server: &SearchServer) -> Result<()> {
    let Source { workspace, database } =
        Source::start(server.workspace()?, "CREATE TABLE t (id text PRIMARY KEY, n numeric)")?;
    fill(server, "origin", 3)?;

    // This number is 2^53 + 1, which a double would round.
    server.request("PUT", "/origin/_doc/x?refresh", b"{\n\"n\": 9007199254740993\n}")?;
    workspace.run("from es://search/origin\nto es://search/origin-copy\n")?.expect(exit::OK, "4 rows")?;
    ensure!(server.source("origin-copy", "x")? == r#"{"n":9007199254740993}"#);
    workspace
        .run("from es://search/origin\nto pg://crm/t\nquery n:>1\nrename _id=id\n")?
        .expect(exit::OK, "2 rows")?;
    ensure!(
        database
            .sql("SELECT string_agg(id || '=' || n, ' ' ORDER BY n) FROM t")?
            .contains("2=2 x=9007199254740993")
    );
    workspace
        .run("from es://search/origin\nto out/\nquery {\"term\":{\"n\":1}}\n")?
        .expect(exit::OK, "1 row")?;
    ensure!(workspace.read("out/documents.ndjson")? == b"{\"_id\":\"1\",\"n\":1}\n");
    Ok(())
}

pub(super) fn incomplete_exports_are_never_silent(server: &SearchServer) -> Result<()> {
    let workspace = server.workspace()?;
    let export =
        |index: &str, options: &str| workspace.run(&format!("from es://{index}\nto out.ndjson\n{options}"));

    for (index, source) in
        [("unstored", json!({ "enabled": false })), ("partial", json!({ "excludes": ["n"] }))]
    {
        server.put(&format!("/{index}"), &json!({ "mappings": { "_source": source } }))?;
        fill(server, index, 1)?;
    }

    export("search/unstored", "")?.expect(exit::INVALID, "disables `_source`")?;
    export("search/partial", "")?
        .expect(exit::REJECTED, "the field `n` of es://search/partial is not stored")?;
    export("search/partial", "query n:7\n")?.expect(exit::NOT_FOUND, "allow_empty")?;
    export("search/absent", "")?.expect(exit::NOT_FOUND, "no such index")?;

    // The proxy answers the search with status 200, but reports a failed shard.
    let page = json!({ "timed_out": false, "_shards": { "failed": 1 }, "hits": { "hits": [] } }).to_string();
    let decide =
        |path: &str| Ok(if path == "/_search" { Action::Reply(200, page.clone()) } else { Action::Forward });
    with_proxy(server, &workspace, decide, || export("proxy/partial", "drop n\n"))?
        .expect(exit::UNAVAILABLE, "shards did not answer")?;
    ensure!(!workspace.path("out.ndjson").exists());
    Ok(())
}
