//! Loads the lines of files or the rows of a table into Elasticsearch or OpenSearch through the bulk API.
//!
//! Each document's ID is derived from its content, so a restarted transfer overwrites the same documents
//! instead of creating duplicates.

use std::collections::BTreeMap;
use std::io::{self, BufRead};
use std::time::Duration;

use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use ureq::http::Method;

use crate::copy::Summary;
use crate::error::{Error, Kind, Rejections};
use crate::modes::table_copy;
use crate::spec::{Connection, TransferSpec};
use crate::store::Entry;
use crate::store::search::{SCHEME, Search};
use crate::table::rows::Reader;
use crate::task::{progress, shutdown};

/// Maximum number of documents per bulk request.
const MAX_BATCH_DOCUMENTS: usize = 2_000;
/// Maximum number of bytes per bulk request.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// Maximum number of attempts to send documents that the service throttles.
const MAX_ATTEMPTS: u32 = 8;

/// Returns `true` if the destination is a search index.
pub fn applies_to(spec: &TransferSpec) -> bool {
    spec.to.split_once("://").is_some_and(|(scheme, _)| scheme == SCHEME)
}

struct Index<'a> {
    search: Search,
    path: String,
    /// The index's name, as shown in messages.
    display_name: &'a str,
    /// The field that contains the document ID.
    id: Option<&'a str>,
    /// The action line and the document line of each document in the next bulk request.
    lines: Vec<(String, String)>,
    bytes: usize,
    written: u64,
    rejected: Rejections,
}

/// Indexes all documents.
///
/// # Errors
/// Returns an error if the service is unavailable, or rejected some documents. In the latter case, all others
/// were indexed.
pub fn copy(spec: &TransferSpec) -> Result<Summary, Error> {
    let rest = spec.to.split_once("://").map_or("", |(_, rest)| rest);
    let (name, index) = rest.split_once('/').unwrap_or((rest, ""));
    if index.is_empty() || index.contains('/') {
        return Err(Error::invalid(format!("missing index in {}; use es://{name}/INDEX", spec.to)));
    }
    let connection = Connection::read(&spec.dir, name, SCHEME)?;
    let mut to = Index {
        search: Search::new(&spec.to, &connection, &spec.options)?,
        path: format!("/{index}/_bulk"),
        display_name: &spec.to,
        id: spec.options.id.as_deref(),
        lines: Vec::new(),
        bytes: 0,
        written: 0,
        rejected: Rejections::default(),
    };
    let summary = table_copy::each_file(spec, |source, entry| {
        to.add_file(entry, table_copy::reader(source, entry.clone()))
    })?;
    to.send()?;
    let Index { written, rejected, display_name, .. } = to;
    if !rejected.is_empty() {
        let (count, named) = (rejected.count(), rejected.examples());
        let text = format!("{display_name} accepted {written} documents and rejected {count}:\n  {named}");
        return Err(Error::new(Kind::Rejected, text));
    }
    Ok(Summary { rows: Some(written), ..summary })
}

impl Index<'_> {
    /// Adds one document per record of a CSV file, or per line of any other file.
    fn add_file(&mut self, entry: &Entry, file: impl BufRead) -> Result<(), Error> {
        let read_error = |error: io::Error| Error::new(Kind::Unavailable, format!("{}: {error}", entry.path));
        let parse_error = |line: usize, error: &dyn std::fmt::Display| {
            Error::new(Kind::Rejected, format!("{}, line {line}: {error}", entry.path))
        };
        if entry.path.ends_with(".csv") {
            let mut rows = Reader::new(file);
            let csv_error = |error: io::Error| {
                let Error { kind, message: text } = Error::from_read(error);
                Error::new(kind, format!("{}: {text}", entry.path))
            };
            let names = rows.read_header().map_err(csv_error)?;
            while let Some(row) = rows.next_checked().map_err(csv_error)? {
                let fields = names.iter().zip(row).filter_map(|(name, value)| Some((name.clone(), value?)));
                let document: Map<String, Value> =
                    fields.map(|(name, value)| (name, Value::from(value))).collect();
                let id = self.id.and_then(|field| Some(document.get(field)?.as_str()?.to_owned()));
                self.add(Value::Object(document).to_string(), id)?;
            }
            return Ok(());
        }
        for (at, line) in file.lines().enumerate() {
            let line = line.map_err(read_error)?;
            if !line.trim().is_empty() {
                // Pass the line through unchanged, because parsing could lose numeric precision.
                let document: BTreeMap<String, &RawValue> =
                    serde_json::from_str(&line).map_err(|error| parse_error(at + 1, &error))?;
                let id = self.id.and_then(|field| {
                    let value = document.get(field)?.get();
                    match value.as_bytes().first()? {
                        b'"' => serde_json::from_str(value).ok(),
                        b'-' | b'0'..=b'9' => Some(value.to_owned()),
                        _ => None,
                    }
                });
                self.add(line, id)?;
            }
        }
        Ok(())
    }

    /// Adds a document. `id` is the value of the spec's ID field, if any.
    fn add(&mut self, text: String, id: Option<String>) -> Result<(), Error> {
        let id = match (id, self.id) {
            (Some(id), _) => id,
            (None, Some(field)) => {
                let why = format!("a document has no value for the ID field `{field}`: {text:.200}");
                return Err(Error::new(Kind::Rejected, why));
            }
            (None, None) => blake3::hash(text.as_bytes()).to_hex()[..32].to_owned(),
        };
        self.bytes += text.len();
        self.lines.push((json!({ "index": { "_id": id } }).to_string(), text));
        if self.lines.len() >= MAX_BATCH_DOCUMENTS || self.bytes >= MAX_BATCH_BYTES {
            self.send()
        } else {
            Ok(())
        }
    }

    /// Sends the pending documents, retrying any that the service throttles.
    fn send(&mut self) -> Result<(), Error> {
        self.bytes = 0;
        let mut lines = std::mem::take(&mut self.lines);
        for attempt in 0..MAX_ATTEMPTS {
            if lines.is_empty() {
                return Ok(());
            }
            if attempt > 0 {
                shutdown::sleep(Duration::from_millis(100 << attempt))?;
            }
            let body: String =
                lines.iter().map(|(action, document)| format!("{action}\n{document}\n")).collect();
            let response = self.search.request("write to", &Method::POST, &self.path, &body)?;
            let parsed: Value = serde_json::from_slice(&response.body).map_err(|_| {
                Error::new(
                    Kind::Unavailable,
                    format!("cannot write to {}: invalid bulk response", self.display_name),
                )
            })?;
            let items = parsed["items"].as_array().filter(|items| items.len() == lines.len());
            let items = items.ok_or_else(|| {
                Error::new(
                    Kind::Unavailable,
                    format!(
                        "cannot write to {}: the bulk response does not contain one result per document",
                        self.display_name
                    ),
                )
            })?;
            let mut rest = Vec::new();
            for (line, item) in lines.into_iter().zip(items) {
                let item = &item["index"];
                match item["status"].as_u64().unwrap_or(0) {
                    200..300 => self.written += 1,
                    429 | 503 => rest.push(line),
                    _ => self.rejected.add(format!("{}: {}", item["_id"], item["error"]["reason"])),
                }
            }
            progress::documents(self.written);
            lines = rest;
        }
        Err(Error::new(
            Kind::Unavailable,
            format!("cannot write to {}: the service keeps throttling the writes", self.display_name),
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::{BufReader, Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::path::Path;
    use std::sync::{Arc, Mutex};
    use std::thread;

    use super::*;
    use crate::spec::options::Options;

    type Documents = Arc<Mutex<BTreeMap<String, Value>>>;

    /// A fake index that throttles each document once, and rejects any with a field `bad`.
    fn service() -> (String, Documents) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let documents = Documents::default();
        let (stored, mut seen) = (Arc::clone(&documents), BTreeMap::new());
        thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = BufReader::new(stream.unwrap());
                while let Some(body) = request(&mut stream) {
                    let mut lines = body.lines();
                    let mut items = Vec::new();
                    while let (Some(action), Some(document)) = (lines.next(), lines.next()) {
                        let action: Value = serde_json::from_str(action).unwrap();
                        let id = action["index"]["_id"].as_str().unwrap().to_owned();
                        let document: Value = serde_json::from_str(document).unwrap();
                        let attempts = seen.entry(id.clone()).or_insert(0);
                        *attempts += 1;
                        items.push(if document.get("bad").is_some() {
                            json!({ "index": { "_id": id, "status": 400, "error": { "reason": "no such field" } } })
                        } else if *attempts == 1 {
                            json!({ "index": { "_id": id, "status": 429 } })
                        } else {
                            stored.lock().unwrap().insert(id.clone(), document);
                            json!({ "index": { "_id": id, "status": 201 } })
                        });
                    }
                    let response = json!({ "items": items }).to_string();
                    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", response.len());
                    stream.get_mut().write_all((head + &response).as_bytes()).unwrap();
                }
            }
        });
        (address, documents)
    }

    /// Reads the body of the next request on a connection.
    fn request(stream: &mut BufReader<TcpStream>) -> Option<String> {
        let (mut length, mut line) = (0, String::new());
        loop {
            line.clear();
            if stream.read_line(&mut line).ok()? == 0 {
                return None;
            }
            let lower = line.to_lowercase();
            if let Some(value) = lower.strip_prefix("content-length:") {
                length = value.trim().parse().unwrap();
            }
            if line == "\r\n" {
                break;
            }
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body).ok()?;
        String::from_utf8(body).ok()
    }

    fn spec(dir: &Path, address: &str, id: Option<&str>) -> TransferSpec {
        std::fs::write(dir.join("search.connection"), format!("kind=es\nendpoint={address}\n\n")).unwrap();
        let options = Options { id: id.map(str::to_owned), ..Options::default() };
        TransferSpec {
            from: format!("{}/in/", dir.display()),
            to: "es://search/orders".into(),
            options,
            dir: dir.to_owned(),
            ..TransferSpec::default()
        }
    }

    #[test]
    fn indexes_idempotently_and_reports_rejected_documents() {
        let home = tempfile::tempdir().unwrap();
        let (address, documents) = service();
        std::fs::create_dir(home.path().join("in")).unwrap();
        std::fs::write(home.path().join("in/a.csv"), "id,name\n1,\"x, y\"\n2,\n").unwrap();
        std::fs::write(home.path().join("in/b.ndjson"), "{\"id\":3,\"n\":[1]}\n\n{\"id\":\"4\"}\n").unwrap();
        let by_id = spec(home.path(), &address, Some("id"));
        for _ in 0..2 {
            let summary = copy(&by_id).unwrap();
            assert_eq!((summary.files, summary.rows), (2, Some(4)));
        }
        let stored = documents.lock().unwrap().clone();
        assert_eq!(stored.keys().collect::<Vec<_>>(), ["1", "2", "3", "4"]);
        assert_eq!(
            (&stored["1"]["name"], stored["2"].get("name"), &stored["3"]["n"][0]),
            (&json!("x, y"), None, &json!(1))
        );

        std::fs::write(home.path().join("in/c.ndjson"), "{\"bad\":1}\n{\"good\":1}\n").unwrap();
        let error = copy(&spec(home.path(), &address, None)).unwrap_err();
        assert!(
            error.kind == Kind::Rejected
                && error.message.contains("rejected 1")
                && error.message.contains("no such field"),
            "{error}"
        );
        assert_eq!(documents.lock().unwrap().len(), 9, "all other documents are indexed");
        assert!(copy(&by_id).unwrap_err().message.contains("no value for the ID field `id`"));
    }
}
