//! Kafka, reached with its Java client. A record's key is the row's `id`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::Store;
use crate::connectors::kafka::broker::Broker;
use crate::matrix::rows::Change;

impl Store for Broker {
    fn location(&self, table: &str) -> String {
        format!("kafka://bus/{table}")
    }

    fn create(&self, table: &str) -> Result<()> {
        self.call(&json!(["create", table, 2])).map(drop)
    }

    fn apply(&self, table: &str, change: &Change) -> Result<()> {
        let record = |id: &str, value: Option<String>| json!([id.len() % 2, id, value]);
        let mut records: Vec<Value> = change.deleted_ids.iter().map(|id| record(id, None)).collect();
        for row in &change.upserts {
            let mut value = json!(row);
            value.as_object_mut().context("a row is an object")?.remove("id");
            records.push(record(&row.id, Some(value.to_string())));
        }
        self.send(table, &Value::Array(records))
    }

    fn read(&self, table: &str) -> Result<Vec<Value>> {
        let records = Broker::read(self, table)?;
        records.into_iter().map(|(_, value)| parse(&value.context("the topic has a tombstone")?)).collect()
    }

    fn read_compacted(&self, table: &str) -> Result<Vec<Value>> {
        let mut latest = BTreeMap::new();
        for (key, value) in Broker::read(self, table)? {
            latest.insert(key, value);
        }
        latest.into_values().flatten().map(|value| parse(&value)).collect()
    }

    fn count_written(&self, table: &str) -> Result<u64> {
        self.call(&json!(["size", table]))?.as_u64().context("the topic has no size")
    }
}

fn parse(value: &str) -> Result<Value> {
    serde_json::from_str(value).with_context(|| value.to_owned())
}
