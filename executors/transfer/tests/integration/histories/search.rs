//! The histories of [`super::rows`] with an Elasticsearch index as the destination. Other programs also write
//! documents to it under generated or padded IDs.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::check_histories;
use super::rows::{self, Database, Destination};
use crate::search::server::{Product, SearchServer};

struct Index<'a>(&'a SearchServer);

impl Destination for Index<'_> {
    fn url(&self) -> &'static str {
        "es://search/history"
    }

    fn rows(&mut self) -> Result<Vec<(i32, String)>> {
        let response = self.0.get("/history/_search?size=1000")?;
        let row = |hit: &Value| {
            let id = hit["_source"]["id"].as_i64().context("a document has no ID")?;
            let note = hit["_source"]["note"].as_str().context("a document has no note")?;
            Ok((id.try_into()?, note.to_owned()))
        };
        response["hits"]["hits"].as_array().context("no hits")?.iter().map(row).collect()
    }

    fn insert(&mut self, id: i32, note: &str) -> Result<()> {
        self.0
            .call("PUT", &format!("/history/_doc/{id}?refresh"), &json!({ "id": id, "note": note }))
            .map(drop)
    }

    fn insert_misplaced(&mut self, id: i32, note: &str) -> Result<bool> {
        let path = if id % 2 == 0 { "/history/_doc".to_owned() } else { format!("/history/_doc/{id}.0") };
        self.0.call("POST", &format!("{path}?refresh"), &json!({ "id": id, "note": note }))?;
        Ok(true)
    }

    fn delete(&mut self, id: i32) -> Result<()> {
        self.0.call("DELETE", &format!("/history/_doc/{id}?refresh"), &Value::Null).map(drop)
    }

    fn remove(&mut self) -> Result<()> {
        let indexes = self.0.get("/history*/_alias")?;
        for name in indexes.as_object().context("no indexes")?.keys() {
            self.0.call("DELETE", &format!("/{name}"), &Value::Null)?;
        }
        Ok(())
    }
}

#[test]
fn index_follows_its_source() -> Result<()> {
    let Some(server) = SearchServer::start(Product::Elasticsearch)? else { return Ok(()) };
    let workspace = server.workspace()?;
    let Some(database) = Database::start(&workspace)? else { return Ok(()) };

    let outcomes = [&rows::OUTCOMES[..], &["refused to add a duplicate"]].concat();
    check_histories(6, &outcomes, |history| rows::run(history, &workspace, &database, &mut Index(&server)))
}
