//! Search indexes, reached with `curl`. Reading neither refreshes nor commits, because a transfer must do that.

use anyhow::Result;
use serde_json::{Value, json};

use super::{Store, elements};
use crate::matrix::rows::Change;
use crate::search::server::SearchServer;
use crate::search::solr::server::SolrServer;

impl Store for SearchServer {
    fn location(&self, table: &str) -> String {
        format!("es://search/{table}")
    }

    fn create(&self, table: &str) -> Result<()> {
        let properties = json!({
            "id": { "type": "keyword" },
            "version": { "type": "long" },
            "big": { "type": "long" },
            "ratio": { "type": "double" },
            "zip": { "type": "keyword" },
            "note": { "type": "text" },
        });
        self.call("PUT", &format!("/{table}"), &json!({ "mappings": { "properties": properties } })).map(drop)
    }

    fn apply(&self, table: &str, change: &Change) -> Result<()> {
        for id in &change.deleted_ids {
            self.call("DELETE", &format!("/{table}/_doc/{id}"), &Value::Null)?;
        }
        for row in &change.upserts {
            self.call("PUT", &format!("/{table}/_doc/{}", row.id), &json!(row))?;
        }
        self.get(&format!("/{table}/_refresh")).map(drop)
    }

    fn read(&self, table: &str) -> Result<Vec<Value>> {
        let response = self.get(&format!("/{table}/_search?size=10000"))?;
        Ok(elements(&response["hits"]["hits"])?.into_iter().map(|mut hit| hit["_source"].take()).collect())
    }

    fn count_written(&self, table: &str) -> Result<u64> {
        // The pattern also matches a replacement that is still being filled.
        let pattern = format!("{table}*");
        self.get(&format!("/{pattern}/_refresh"))?;
        self.count(&pattern, "*")
    }
}

impl Store for SolrServer {
    fn location(&self, table: &str) -> String {
        format!("solr://solr/{table}")
    }

    fn create(&self, table: &str) -> Result<()> {
        self.prepare(table)?;
        let fields = json!([
            { "name": "version", "type": "plong" },
            { "name": "big", "type": "plong" },
            { "name": "ratio", "type": "pdouble" },
            { "name": "zip", "type": "string" },
            { "name": "note", "type": "string" },
        ]);
        self.post(&format!("/{table}/schema"), &json!({ "add-field": fields })).map(drop)
    }

    fn prepare(&self, table: &str) -> Result<()> {
        self.workspace(&[table]).map(drop)
    }

    fn apply(&self, table: &str, change: &Change) -> Result<()> {
        for id in &change.deleted_ids {
            self.post(&format!("/{table}/update"), &json!({ "delete": { "id": id } }))?;
        }
        self.post(&format!("/{table}/update?commit=true"), &json!(change.upserts)).map(drop)
    }

    fn read(&self, table: &str) -> Result<Vec<Value>> {
        elements(&self.get(&format!("/{table}/select?q=*:*&rows=10000"))?["response"]["docs"])
    }

    fn count_written(&self, table: &str) -> Result<u64> {
        self.post(&format!("/{table}/update?softCommit=true"), &json!([]))?;
        self.count(table, "*:*")
    }
}
