//! Writes documents with the [bulk API], and reads them back by ID.
//!
//! [bulk API]: https://www.elastic.co/docs/api/doc/elasticsearch/operation/operation-bulk
//!
//! A bulk request is not atomic: its response has a status for each document, in the order of the request.
//! `write` resends only the documents that failed temporarily, with exponential backoff. Its timeout starts
//! anew whenever a document gets a final answer, so a slow server does not fail the transfer.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use ureq::http::Method;

use super::{Search, describe, encode};
use crate::error::{Error, Kind};
use crate::task::shutdown;

const FIRST_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// Number of IDs that one request deletes.
const DELETE_IDS: usize = 1_000;

/// A document, ready to be sent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Document<'a> {
    pub(crate) id: &'a str,
    /// A JSON object on one line.
    pub(crate) source: &'a str,
}

/// Where and how documents are written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bulk<'a> {
    pub(crate) target: &'a str,
    pub(crate) operation: Operation,
    /// Fail if `target` is not an alias, instead of creating an index with that name.
    pub(crate) requires_alias: bool,
    /// The external version of the documents. The server refuses to replace or delete one that has a higher version.
    pub(crate) version: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    /// Adds the document, or replaces the one that has its ID.
    Index,
    /// Adds the document unless its ID exists.
    Create,
    Delete,
}

/// The result of writing one document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Written,
    /// The ID exists, and the operation is [`Operation::Create`].
    Exists,
    Rejected(String),
}

#[derive(Deserialize)]
struct BulkResponse {
    /// Each item has one entry, named after the operation.
    items: Vec<HashMap<String, Item>>,
}

#[derive(Deserialize)]
struct Item {
    status: u16,
    result: Option<String>,
    #[serde(default)]
    error: Value,
}

/// The answer for one document.
enum Answer {
    Final(Outcome),
    /// The server is overloaded or a shard is unavailable, for this reason.
    Retry(String),
}

#[derive(Deserialize)]
struct SearchResponse {
    timed_out: bool,
    #[serde(rename = "_shards")]
    shards: Shards,
    hits: Hits,
}

#[derive(Deserialize)]
struct Shards {
    failed: u64,
}

#[derive(Deserialize)]
struct Hits {
    hits: Vec<Hit>,
}

/// A stored document.
#[derive(Debug, Deserialize)]
pub(crate) struct Hit {
    #[serde(rename = "_id")]
    pub(crate) id: String,
    #[serde(rename = "_source")]
    pub(crate) source: Option<Box<RawValue>>,
    /// The value that has chosen its shard, unless that is its ID.
    #[serde(rename = "_routing")]
    pub(crate) routing: Option<String>,
    /// The fields with a value that the server did not index.
    #[serde(rename = "_ignored", default)]
    pub(crate) ignored: Vec<String>,
}

impl Search {
    /// Writes documents and returns the outcome of each. Throttled documents are sent again.
    ///
    /// # Errors
    /// Returns an error if the server accepts nothing within the retry timeout, or the target is gone.
    pub(crate) fn write(&self, bulk: Bulk<'_>, documents: &[Document<'_>]) -> Result<Vec<Outcome>, Error> {
        let mut outcomes = vec![Outcome::Written; documents.len()];
        let mut pending: Vec<usize> = (0..documents.len()).collect();
        let mut pause = FIRST_PAUSE;
        let mut last_progress = Instant::now();

        while !pending.is_empty() {
            let batch: Vec<Document<'_>> = pending.iter().map(|at| documents[*at]).collect();
            let answers = self.send(bulk, &batch)?;

            let mut throttled = None;
            for (at, answer) in std::mem::take(&mut pending).into_iter().zip(answers) {
                match answer {
                    Answer::Final(outcome) => {
                        outcomes[at] = outcome;
                        last_progress = Instant::now();
                    }
                    Answer::Retry(reason) => {
                        pending.push(at);
                        throttled = Some(reason);
                    }
                }
            }

            if let Some(reason) = throttled {
                if last_progress.elapsed() > self.retry_timeout {
                    return Err(self.error(Kind::Unavailable, "write to", reason));
                }
                shutdown::sleep(pause)?;
                pause = (pause * 2).min(MAX_PAUSE);
            }
        }
        Ok(outcomes)
    }

    /// Deletes the documents with these IDs, if they exist.
    pub(crate) fn delete(&self, target: &str, ids: &[String], version: Option<u64>) -> Result<(), Error> {
        let bulk = Bulk { target, operation: Operation::Delete, requires_alias: false, version };
        for ids in ids.chunks(DELETE_IDS) {
            let documents: Vec<Document<'_>> = ids.iter().map(|id| Document { id, source: "" }).collect();
            for outcome in self.write(bulk, &documents)? {
                if let Outcome::Rejected(reason) = outcome {
                    return Err(self.error(Kind::Rejected, "delete from", reason));
                }
            }
        }
        Ok(())
    }

    /// Sends documents once, in as many requests as the server's size limit requires.
    fn send(&self, bulk: Bulk<'_>, documents: &[Document<'_>]) -> Result<Vec<Answer>, Error> {
        let operation = match bulk.operation {
            Operation::Index => "index",
            Operation::Create => "create",
            Operation::Delete => "delete",
        };

        let mut body = String::new();
        for Document { id, source } in documents {
            let action = match bulk.version {
                Some(version) => json!({ "_id": id, "version": version, "version_type": "external_gte" }),
                None => json!({ "_id": id }),
            };
            body.extend([&json!({ operation: action }).to_string(), "\n"]);
            if bulk.operation != Operation::Delete {
                body.extend([source, "\n"]);
            }
        }

        let query = if bulk.requires_alias { "?require_alias=true" } else { "" };
        let path = format!("/{}/_bulk{query}", encode(bulk.target));
        let response = self.send_text(&Method::POST, &path, "application/x-ndjson", &body)?;

        // The request is too large, so send each half on its own.
        if response.status == 413 {
            drop(body);
            if let [only] = documents {
                let reason =
                    format!("its {} bytes exceed the server's request size limit", only.source.len());
                return Ok(vec![Answer::Final(Outcome::Rejected(reason))]);
            }

            let (first, second) = documents.split_at(documents.len() / 2);
            let mut answers = self.send(bulk, first)?;
            answers.extend(self.send(bulk, second)?);
            return Ok(answers);
        }

        let BulkResponse { items } = self.parse("write to", &response)?;
        let items: Vec<Item> = items.into_iter().filter_map(|mut item| item.remove(operation)).collect();
        if items.len() != documents.len() {
            let cause = format!("the server answered for {} of {} documents", items.len(), documents.len());
            return Err(self.error(Kind::Unavailable, "write to", cause));
        }

        items.into_iter().map(|item| self.answer(bulk, &item)).collect()
    }

    /// Interprets the status of one document. An `Err` concerns the whole index, and ends the write.
    fn answer(&self, bulk: Bulk<'_>, item: &Item) -> Result<Answer, Error> {
        let outcome = match item.status {
            200..300 if item.result.as_deref() == Some("noop") => {
                Outcome::Rejected("an ingest pipeline dropped it".to_owned())
            }
            200..300 => Outcome::Written,
            // A document that was to be deleted did not exist.
            404 if item.result.as_deref() == Some("not_found") => Outcome::Written,
            409 if bulk.operation == Operation::Create => Outcome::Exists,
            409 if bulk.version.is_some() => {
                let cause = "another transfer has written a newer version of a document; run them one after the other";
                return Err(self.error(Kind::Conflict, "write to", cause));
            }
            401 | 403 => return Err(self.error(Kind::AccessDenied, "write to", describe(&item.error))),
            404 => {
                let cause = "the index was deleted, or another transfer has started to replace it";
                return Err(self.error(Kind::Conflict, "write to", cause));
            }
            409 | 429 | 502..=504 => return Ok(Answer::Retry(describe(&item.error))),
            _ => Outcome::Rejected(describe(&item.error)),
        };
        Ok(Answer::Final(outcome))
    }

    /// Returns the documents with these IDs, as of the last refresh. Unlike a `GET`, a search also works on a
    /// data stream.
    ///
    /// # Errors
    /// Returns an error if the result is incomplete.
    pub(crate) fn find(&self, target: &str, ids: &[&str]) -> Result<Vec<Hit>, Error> {
        // An ID can occur in several backing indexes of a data stream.
        self.search(target, &json!({ "size": 2 * ids.len(), "query": { "ids": { "values": ids } } }))
    }

    /// Like [`Search::find`], but returns only some fields.
    pub(crate) fn find_fields(
        &self,
        target: &str,
        ids: &[String],
        fields: &[&str],
    ) -> Result<Vec<Hit>, Error> {
        self.search(
            target,
            &json!({ "size": ids.len(), "_source": fields, "query": { "ids": { "values": ids } } }),
        )
    }

    pub(super) fn search(&self, target: &str, query: &Value) -> Result<Vec<Hit>, Error> {
        let path = format!("/{}/_search", encode(target));
        let response: SearchResponse = self.parse("read", &self.send_json(&Method::POST, &path, query)?)?;

        if response.timed_out || response.shards.failed > 0 {
            return Err(self.error(Kind::Unavailable, "read", "some shards did not answer"));
        }
        Ok(response.hits.hits)
    }
}
