//! Fills a search index (Elasticsearch, OpenSearch) with the lines of files or the rows of a table.
//!
//! Each document has an id that follows from its content, so a copy that begins again writes the same documents and no others.

use std::collections::BTreeMap;
use std::io::{self, BufRead};
use std::time::Duration;

use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use ureq::http::Method;

use crate::copy::Summary;
use crate::error::{Error, Kind, Refusals};
use crate::modes::table_copy;
use crate::spec::{Connection, TransferSpec};
use crate::store::Entry;
use crate::store::search::{Search, WORD};
use crate::table::rows::Reader;
use crate::task::{progress, shutdown};

/// The most documents and bytes of one request.
const DOCUMENTS: usize = 2_000;
const BYTES: usize = 4 << 20;
/// How often documents that the service had no room for are sent again.
const TRIES: u32 = 8;

/// Whether the destination is a search index.
pub fn is_meant(spec: &TransferSpec) -> bool {
    spec.to.split_once("://").is_some_and(|(word, _)| word == WORD)
}

struct Index<'a> {
    search: Search,
    path: String,
    /// For messages.
    shown: &'a str,
    /// The field whose value is the id of a document.
    id: Option<&'a str>,
    /// The lines of the next request: an action and a document each.
    lines: Vec<(String, String)>,
    bytes: usize,
    written: u64,
    refused: Refusals,
}

/// Writes all documents.
///
/// # Errors
/// The service is away, or refuses documents. All others are written then.
pub fn copy(spec: &TransferSpec) -> Result<Summary, Error> {
    let rest = spec.to.split_once("://").map_or("", |(_, rest)| rest);
    let (name, index) = rest.split_once('/').unwrap_or((rest, ""));
    if index.is_empty() || index.contains('/') {
        return Err(Error::invalid(format!("{} names no index: write es://{name}/INDEX", spec.to)));
    }
    let connection = Connection::read(&spec.dir, name, WORD)?;
    let mut to = Index {
        search: Search::new(&spec.to, &connection, &spec.options)?,
        path: format!("/{index}/_bulk"),
        shown: &spec.to,
        id: spec.options.id.as_deref(),
        lines: Vec::new(),
        bytes: 0,
        written: 0,
        refused: Refusals::default(),
    };
    let summary = table_copy::each_file(spec, |source, entry| {
        to.add_file(entry, table_copy::reader(source, entry.clone()))
    })?;
    to.send()?;
    let Index { written, refused, shown, .. } = to;
    if !refused.is_empty() {
        let (count, named) = (refused.count(), refused.named());
        let text = format!("{shown} has taken {written} documents and refused {count}:\n  {named}");
        return Err(Error::new(Kind::Refused, text));
    }
    Ok(Summary { rows: Some(written), ..summary })
}

impl Index<'_> {
    /// Adds each row of a csv file, or each line of any other, which is a document.
    fn add_file(&mut self, entry: &Entry, file: impl BufRead) -> Result<(), Error> {
        let broken = |error: io::Error| Error::new(Kind::Away, format!("{}: {error}", entry.path));
        let wrong = |line: usize, error: &dyn std::fmt::Display| {
            Error::new(Kind::Refused, format!("{}, line {line}: {error}", entry.path))
        };
        if entry.path.ends_with(".csv") {
            let mut rows = Reader::new(file);
            let unread = |error: io::Error| {
                let Error { kind, text } = Error::of_read(error);
                Error::new(kind, format!("{}: {text}", entry.path))
            };
            let names = rows.names().map_err(unread)?;
            while let Some(row) = rows.full().map_err(unread)? {
                let fields = names.iter().zip(row).filter_map(|(name, value)| Some((name.clone(), value?)));
                let document: Map<String, Value> =
                    fields.map(|(name, value)| (name, Value::from(value))).collect();
                let id = self.id.and_then(|field| Some(document.get(field)?.as_str()?.to_owned()));
                self.add(Value::Object(document).to_string(), id)?;
            }
            return Ok(());
        }
        for (at, line) in file.lines().enumerate() {
            let line = line.map_err(broken)?;
            if !line.trim().is_empty() {
                // It goes on as it is: numbers may have more digits than a computer counts with.
                let document: BTreeMap<String, &RawValue> =
                    serde_json::from_str(&line).map_err(|error| wrong(at + 1, &error))?;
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

    /// Adds a document, with its id if the order says which field that is.
    fn add(&mut self, text: String, id: Option<String>) -> Result<(), Error> {
        let id = match (id, self.id) {
            (Some(id), _) => id,
            (None, Some(field)) => {
                let why = format!("a document has no id in `{field}`: {text:.200}");
                return Err(Error::new(Kind::Refused, why));
            }
            (None, None) => blake3::hash(text.as_bytes()).to_hex()[..32].to_owned(),
        };
        self.bytes += text.len();
        self.lines.push((json!({ "index": { "_id": id } }).to_string(), text));
        if self.lines.len() >= DOCUMENTS || self.bytes >= BYTES { self.send() } else { Ok(()) }
    }

    /// Sends what was added. Documents for which the service has no room now are sent again.
    fn send(&mut self) -> Result<(), Error> {
        self.bytes = 0;
        let mut lines = std::mem::take(&mut self.lines);
        for again in 0..TRIES {
            if lines.is_empty() {
                return Ok(());
            }
            if again > 0 {
                shutdown::pause(Duration::from_millis(100 << again))?;
            }
            let body: String =
                lines.iter().map(|(action, document)| format!("{action}\n{document}\n")).collect();
            let answer = self.search.ask("write", &Method::POST, &self.path, &body)?;
            let told: Value = serde_json::from_slice(&answer.text).map_err(|_| {
                Error::new(Kind::Away, format!("{} gives an answer that makes no sense", self.shown))
            })?;
            let items = told["items"].as_array().filter(|items| items.len() == lines.len());
            let items = items.ok_or_else(|| {
                Error::new(Kind::Away, format!("{} does not say what became of each document", self.shown))
            })?;
            let mut rest = Vec::new();
            for (line, item) in lines.into_iter().zip(items) {
                let item = &item["index"];
                match item["status"].as_u64().unwrap_or(0) {
                    200..300 => self.written += 1,
                    429 | 503 => rest.push(line),
                    _ => self.refused.add(format!("{}: {}", item["_id"], item["error"]["reason"])),
                }
            }
            progress::documents(self.written);
            lines = rest;
        }
        Err(Error::new(Kind::Away, format!("{} has no room for documents", self.shown)))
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

    /// A search index that takes each document only at the second try, and none with a field `bad`.
    fn service() -> (String, Documents) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let documents = Documents::default();
        let (kept, mut seen) = (Arc::clone(&documents), BTreeMap::new());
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
                        let tries = seen.entry(id.clone()).or_insert(0);
                        *tries += 1;
                        items.push(if document.get("bad").is_some() {
                            json!({ "index": { "_id": id, "status": 400, "error": { "reason": "no such field" } } })
                        } else if *tries == 1 {
                            json!({ "index": { "_id": id, "status": 429 } })
                        } else {
                            kept.lock().unwrap().insert(id.clone(), document);
                            json!({ "index": { "_id": id, "status": 201 } })
                        });
                    }
                    let answer = json!({ "items": items }).to_string();
                    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", answer.len());
                    stream.get_mut().write_all((head + &answer).as_bytes()).unwrap();
                }
            }
        });
        (address, documents)
    }

    /// The body of the next request on a connection.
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
        }
    }

    #[test]
    fn documents_are_written_once_whatever_happens_and_those_that_are_refused_are_named() {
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
        let kept = documents.lock().unwrap().clone();
        assert_eq!(kept.keys().collect::<Vec<_>>(), ["1", "2", "3", "4"]);
        assert_eq!(
            (&kept["1"]["name"], kept["2"].get("name"), &kept["3"]["n"][0]),
            (&json!("x, y"), None, &json!(1))
        );

        std::fs::write(home.path().join("in/c.ndjson"), "{\"bad\":1}\n{\"good\":1}\n").unwrap();
        let fault = copy(&spec(home.path(), &address, None)).unwrap_err();
        assert!(
            fault.kind == Kind::Refused
                && fault.text.contains("refused 1")
                && fault.text.contains("no such field"),
            "{fault}"
        );
        assert_eq!(documents.lock().unwrap().len(), 9, "all others are there");
        assert!(copy(&by_id).unwrap_err().text.contains("no id in `id`"));
    }
}
