//! Adds and deletes documents with the [JSON update format].
//!
//! [JSON update format]: https://solr.apache.org/guide/solr/latest/indexing-guide/indexing-with-update-handlers.html

use serde_json::{Value, json};

use super::{Solr, reason};
use crate::error::Error;
use crate::store::rows::search::elastic::Outcome;

const UPDATE: &str = "/update";

impl Solr {
    /// Adds documents, or replaces those with the same IDs, and returns the outcome of each. Each document is a
    /// JSON object with its unique key, and without nested objects.
    ///
    /// The server stops at the first invalid document and keeps those before it. Writing them again is
    /// harmless, so a rejected batch is bisected.
    pub(crate) fn write(&self, documents: &[&str]) -> Result<Vec<Outcome>, Error> {
        let Some(reason) = self.try_write(documents)? else {
            return Ok(vec![Outcome::Written; documents.len()]);
        };
        if documents.len() <= 1 {
            return Ok(vec![Outcome::Rejected(reason); documents.len()]);
        }
        let (first, second) = documents.split_at(documents.len() / 2);
        Ok([self.write(first)?, self.write(second)?].concat())
    }

    /// Returns the reason if the server rejects one of the documents.
    fn try_write(&self, documents: &[&str]) -> Result<Option<String>, Error> {
        let response = self.post(UPDATE, &format!("[{}]", documents.join(",")))?;
        let is_rejected = match response.status {
            413 => return Ok(Some("it exceeds the server's request size limit".to_owned())),
            400 | 409 => true,
            // `TolerantUpdateProcessor` lists invalid documents in a successful response.
            _ => self.parse::<Value>("write to", &response)?.pointer("/responseHeader/errors/0").is_some(),
        };
        Ok(is_rejected.then(|| reason(&response)))
    }

    /// Deletes the documents with these IDs, if they exist.
    pub(crate) fn delete(&self, ids: &[String]) -> Result<(), Error> {
        if ids.is_empty() { Ok(()) } else { self.command("delete from", &json!({ "delete": ids })) }
    }

    /// Makes the updates of all clients durable and visible to searches.
    pub(crate) fn commit(&self) -> Result<(), Error> {
        self.command("commit", &json!({ "commit": {} }))
    }

    fn command(&self, operation: &str, command: &Value) -> Result<(), Error> {
        self.parse::<Value>(operation, &self.post(UPDATE, &command.to_string())?).map(drop)
    }
}
