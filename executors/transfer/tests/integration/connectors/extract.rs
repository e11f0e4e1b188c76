//! `extract` replaces the HTML in a column by its text, between any source and destination.
//!
//! `fixture.copy(from, to, options)` runs a transfer, with one option per line, and `expect(code, text)`
//! checks its exit code and that stderr contains `text`. `fixture.sql` returns the first value of a query on
//! `pg://crm`. In `fixture.python`, `db` is `mongodb://docs`.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::Fixture;
use crate::search::server::{Product, SearchServer};
use crate::search::solr::server::SolrServer;
use crate::support::exit;

const SENTENCE: &str = "The ferry leaves the harbor every morning, and it reaches the island before noon. ";
/// The value of a column that `extract` does not name.
const TITLE: &str = "<b>Ferry</b> &amp; harbor";

struct Article {
    id: &'static str,
    html: Option<String>,
    /// The expected text, with single spaces between its words.
    text: Option<String>,
}

fn articles() -> Vec<Article> {
    let article = |id: &'static str, html: &str, text: &str| Article {
        id,
        html: Some(html.to_owned()),
        text: Some(text.to_owned()),
    };
    let page = format!(
        "<!doctype html><html><head><title>Ferry times</title></head><body><nav><a href=/>Homepage</a></nav>\
         <script>track()</script><article><p>{0}</p><p>{0}</p></article><footer>Imprint</footer></body></html>",
        SENTENCE.repeat(5)
    );
    vec![
        article("page", &page, format!("Ferry times {}", SENTENCE.repeat(10)).trim_end()),
        article(
            "fragment",
            "<p>Fish &amp; <b>chip</b>s at the caf&eacute; 😀</p>",
            "Fish & chips at the café 😀",
        ),
        article(
            "blocks",
            "<h1>Menu</h1><ul><li>tea</li><li>milk</li></ul>one<br>two",
            "Menu tea milk one two",
        ),
        article("scripted", "<style>p {}</style><p>Open<!-- draft --></p><script>track()</script>", "Open"),
        article("plain", "No markup, and 1 < 2", "No markup, and 1 < 2"),
        Article { id: "missing", html: None, text: None },
    ]
}

/// Writes the articles to a file, a table and a collection.
fn seed(fixture: &Fixture) -> Result<()> {
    let records: Vec<Value> = articles()
        .iter()
        .map(|article| json!({ "id": article.id, "title": TITLE, "body": article.html }))
        .collect();
    let lines: Vec<String> = records.iter().map(Value::to_string).collect();
    fixture.workspace.write("articles.ndjson", lines.join("\n"))?;
    fixture.sql(&format!(
        "CREATE TABLE articles (id text PRIMARY KEY, title text, body text);
        INSERT INTO articles SELECT * FROM json_populate_recordset(NULL::articles, $json${}$json$)",
        Value::Array(records)
    ))?;
    fixture.python(
        "import json
        for record in map(json.loads, open('articles.ndjson', 'rb')):
            db.articles.insert_one({'_id': record['id'], **record})",
    )?;
    Ok(())
}

/// Loads each source into a table of its own below `destination`. `read` returns a table's rows as a JSON array.
fn check_all_sources(
    fixture: &Fixture,
    destination: &str,
    read: impl Fn(&str) -> Result<Value>,
) -> Result<()> {
    // A file has no primary key, so the option `id` names the column `id` as its key.
    for (table, source, key) in [
        ("from_table", "pg://crm/articles", ""),
        ("from_file", "$DIR/articles.ndjson", "id id"),
        ("from_collection", "mongodb://docs/articles", ""),
    ] {
        let location = format!("{destination}/{table}");
        let run = fixture.copy(source, &location, &format!("extract body=html\nverify read_back\n{key}"))?;
        run.expect(exit::OK, "").and_then(|_| ensure_extracted(&read(table)?)).context(location)?;
    }
    Ok(())
}

fn ensure_extracted(rows: &Value) -> Result<()> {
    let rows = rows.as_array().context("no rows")?;
    ensure!(rows.len() == articles().len(), "{rows:?}");
    for article in articles() {
        let row = rows.iter().find(|row| row["id"] == article.id).context(article.id)?;
        let text = row["body"].as_str().map(|text| text.split_whitespace().collect::<Vec<_>>().join(" "));
        ensure!(text == article.text && row["title"] == TITLE, "expected {:?}: {row}", article.text);
    }
    Ok(())
}

#[test]
fn html_becomes_text_in_tables_and_collections() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    seed(&fixture)?;
    check_all_sources(&fixture, "pg://crm", |table| {
        Ok(serde_json::from_str(&fixture.sql(&format!("SELECT json_agg(t) FROM {table} t"))?)?)
    })?;
    check_all_sources(&fixture, "mongodb://docs", |table| {
        let script = format!("import json; print(json.dumps(list(db.{table}.find()), default=str))");
        Ok(serde_json::from_str(&fixture.python(&script)?)?)
    })?;
    fixture
        .copy("pg://crm/articles", "pg://crm/misspelled", "extract bdoy=html")?
        .expect(exit::INVALID, "bdoy")
        .map(drop)
}

#[test]
fn html_becomes_searchable_text_in_opensearch() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    let Some(server) = SearchServer::start(Product::OpenSearch)? else { return Ok(()) };
    fixture.workspace.connect("search", &server.connection(""))?;
    seed(&fixture)?;
    check_all_sources(&fixture, "es://search", |index| {
        ensure!(server.count(index, "body:chips")? == 1 && server.count(index, "body:script")? == 0);
        let response = server.get(&format!("/{index}/_search"))?;
        let hits = response["hits"]["hits"].as_array().context("no hits")?;
        Ok(hits.iter().map(|hit| hit["_source"].clone()).collect())
    })
}

#[test]
fn html_becomes_searchable_text_in_solr() -> Result<()> {
    let Some(fixture) = Fixture::with_mongodb()? else { return Ok(()) };
    let Some(server) = SolrServer::start()? else { return Ok(()) };
    let connected = server.workspace(&["from_table", "from_file", "from_collection"])?;
    fixture.workspace.write("spec/solr.connection", connected.read("spec/solr.connection")?)?;
    seed(&fixture)?;
    check_all_sources(&fixture, "solr://solr", |core| {
        ensure!(server.count(core, "body:chips")? == 1 && server.count(core, "body:script")? == 0);
        Ok(server.get(&format!("/{core}/select?q=*:*"))?["response"]["docs"].take())
    })
}
