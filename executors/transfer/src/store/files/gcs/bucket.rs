//! The requests of the Google Cloud Storage JSON API for one bucket.
//!
//! A small file is uploaded with `insert`. The parts of a large one are uploaded as temporary objects,
//! concatenated with `compose`, and given their final name and properties with `rewrite`.
//!
//! A *generation* is the service's number for one version of an object's content. A request that depends on
//! one returns `None` if the object has changed or is gone.

use berth_transfer_spec::Store;
use percent_encoding::utf8_percent_encode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ureq::http::Method;

use super::object::{DEFAULT_CONTENT_TYPE, Object};
use crate::error::{Error, Kind, MAX_CORRUPTION_ATTEMPTS};
use crate::http::{ErrorResponse, PreparedRequest, Response, Service};
use crate::spec::Connection;
use crate::spec::options::Options;
use crate::store::files::objects::IN_QUERY;

const DEFAULT_ENDPOINT: &str = "https://storage.googleapis.com";
const JSON: &str = "application/json";

#[derive(Debug)]
pub(super) struct Bucket {
    service: Service,
    endpoint: String,
    /// The percent-encoded path of the bucket's objects: `b/BUCKET/o`.
    objects: String,
}

/// What must be at an object's name for a write to succeed.
#[derive(Debug)]
pub(super) enum Precondition {
    None,
    Absent,
    Generation(String),
}

impl Precondition {
    /// Returns the query parameter. An empty value is not sent, and generation 0 matches only a missing object.
    fn query(&self) -> (&'static str, &str) {
        let generation = match self {
            Precondition::None => "",
            Precondition::Absent => "0",
            Precondition::Generation(generation) => generation,
        };
        ("ifGenerationMatch", generation)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ObjectPage {
    /// Required, so that a response of some other service is not taken for an empty bucket.
    #[serde(rename = "kind")]
    _kind: String,
    #[serde(default)]
    pub(super) items: Vec<Object>,
    pub(super) next_page_token: Option<String>,
}

/// The progress of a rewrite. `resource` is set once it is complete.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Rewrite {
    resource: Option<Object>,
    rewrite_token: Option<String>,
}

impl Bucket {
    pub(super) fn connect(
        name: &str,
        connection: &Connection,
        bucket: &str,
        options: &Options,
    ) -> Result<Bucket, Error> {
        let location = format!("gs://{name}/{bucket}");
        let service = Service::connect(location.trim_end_matches('/'), Store::Gcs, connection, options)?;
        let endpoint = connection.get("endpoint").unwrap_or(DEFAULT_ENDPOINT);

        Ok(Bucket {
            service,
            endpoint: endpoint.trim_end_matches('/').to_owned(),
            objects: format!("b/{}/o", encode(bucket)),
        })
    }

    /// Returns `gs://CONNECTION/BUCKET`.
    pub(super) fn location(&self) -> &str {
        &self.service.name
    }

    /// Checks that the service accepts the credentials.
    ///
    /// This asks for a list of buckets without the required project, which a connection does not have. The
    /// service authenticates a request before it validates it, so 400 and 403 also show that the credentials
    /// are valid.
    pub(super) fn check_credentials(&self) -> Result<(), Error> {
        let response = self.send(&Method::GET, &format!("{}/storage/v1/b", self.endpoint), JSON, &[])?;
        match response.status {
            200 | 400 | 403 => Ok(()),
            _ => Err(self.error("connect to", &response)),
        }
    }

    /// Fetches a page of the objects whose names start with `prefix`. `token` is empty for the first page.
    pub(super) fn page(&self, prefix: &str, token: &str) -> Result<ObjectPage, Error> {
        let url = self.url("", "", &[("prefix", prefix), ("maxResults", "1000"), ("pageToken", token)]);
        let response = self.send(&Method::GET, &url, JSON, &[])?;

        let mut page: ObjectPage = self.parse("list", &response)?;
        page.next_page_token.take_if(|token| token.is_empty());
        Ok(page)
    }

    /// Lists all objects whose names start with `prefix`, for a prefix that has few.
    pub(super) fn list(&self, prefix: &str) -> Result<Vec<Object>, Error> {
        let mut objects = Vec::new();
        let mut next = Some(String::new());
        while let Some(token) = next {
            let page = self.page(prefix, &token)?;
            objects.extend(page.items);
            next = page.next_page_token;
        }
        Ok(objects)
    }

    pub(super) fn get(&self, name: &str) -> Result<Option<Object>, Error> {
        let response = self.send(&Method::GET, &self.url("", &path_of(name), &[]), JSON, &[])?;
        if response.status == 404 { Ok(None) } else { self.parse("read from", &response).map(Some) }
    }

    /// Fills a nonempty buffer with an object's stored bytes, starting at `offset`.
    pub(super) fn read(
        &self,
        name: &str,
        generation: &str,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<Option<Response>, Error> {
        let url = self.url("/download", &path_of(name), &[("alt", "media"), ("generation", generation)]);

        // Without `Accept-Encoding`, the service would decompress a gzip object and ignore the range.
        let range = format!("bytes={offset}-{}", offset + buffer.len() as u64 - 1);
        let headers = vec![("range", range), ("accept-encoding", "gzip".to_owned())];
        let request =
            || PreparedRequest { method: Method::GET, url: url.clone(), headers: headers.clone(), body: &[] };

        let response = self.service.read(request, buffer)?;
        match response.status {
            206 => Ok(Some(response)),
            200 if offset == 0 => Ok(Some(response)),
            404 | 416 => Ok(None),
            _ => Err(self.error("read a range from", &response)),
        }
    }

    /// Uploads an object with its properties. The service verifies its checksum.
    pub(super) fn insert(
        &self,
        object: &Object,
        bytes: &[u8],
        precondition: &Precondition,
    ) -> Result<Option<Object>, Error> {
        // A multipart boundary must not occur in the content, and content cannot contain its own digest.
        let boundary = blake3::hash(bytes).to_hex();
        let description = json!(object);
        let content_type = &object.content.content_type;
        let head = format!(
            "--{boundary}\r\nContent-Type: {JSON}\r\n\r\n{description}\r\n\
             --{boundary}\r\nContent-Type: {content_type}\r\n\r\n"
        );
        let body = [head.as_bytes(), bytes, format!("\r\n--{boundary}--\r\n").as_bytes()].concat();

        let url = self.url("/upload", "", &[("uploadType", "multipart"), precondition.query()]);
        let content_type = format!("multipart/related; boundary={boundary}");
        for _ in 0..MAX_CORRUPTION_ATTEMPTS {
            let response = self.send(&Method::POST, &url, &content_type, &body)?;
            match response.status {
                412 => return Ok(None),
                // The data was corrupted in transit, so send it again.
                400 if ErrorResponse::of(&response).message.to_lowercase().contains("crc32c") => {}
                _ => return self.parse("write to", &response).map(Some),
            }
        }
        Err(Error::corrupted_upload(self.location()))
    }

    /// Uploads a temporary object. Unlike [`Bucket::insert`], this needs no copy of the data in memory, but
    /// the checksum can be compared only afterwards.
    pub(super) fn insert_temporary(&self, name: &str, bytes: &[u8], crc32c: u32) -> Result<(), Error> {
        let url = self.url("/upload", "", &[("uploadType", "media"), ("name", name)]);
        for _ in 0..MAX_CORRUPTION_ATTEMPTS {
            let response = self.send(&Method::POST, &url, DEFAULT_CONTENT_TYPE, bytes)?;
            if self.parse::<Object>("upload a part to", &response)?.checksum() == Some(crc32c) {
                return Ok(());
            }
        }
        Err(Error::corrupted_upload(self.location()))
    }

    /// Concatenates at most 32 objects, and verifies the checksum of the result.
    pub(super) fn compose(&self, sources: &[Object], destination: &Object) -> Result<Option<Object>, Error> {
        let source = |object: &Object| json!({ "name": object.name, "generation": object.generation });
        let sources: Value = sources.iter().map(source).collect();
        let body = json!({ "sourceObjects": sources, "destination": destination });
        let url = self.url("", &(path_of(&destination.name) + "/compose"), &[]);

        let composed: Option<Object> = self.post("assemble the parts in", &url, &body)?;
        if composed.as_ref().is_some_and(|object| object.checksum() != destination.checksum()) {
            let cause = format!("the parts of {} do not add up to its checksum", destination.name);
            return Err(Error::new(
                Kind::Unavailable,
                format!("cannot write to {}: {cause}", self.location()),
            ));
        }
        Ok(composed)
    }

    /// Copies an object within the bucket, and gives the copy the properties of `destination`.
    pub(super) fn rewrite(
        &self,
        source: &Object,
        destination: &Object,
        precondition: &Precondition,
    ) -> Result<Option<Object>, Error> {
        let path =
            format!("{}/rewriteTo/{}{}", path_of(&source.name), self.objects, path_of(&destination.name));

        // A large copy takes several requests, each of which returns the token for the next.
        let mut token = String::new();
        loop {
            let url = self.url("", &path, &[precondition.query(), ("rewriteToken", &token)]);
            match self.post("complete an upload to", &url, &json!(destination))? {
                Some(Rewrite { resource: None, rewrite_token: Some(next) }) => token = next,
                Some(finished) => return Ok(finished.resource),
                None => return Ok(None),
            }
        }
    }

    /// Deletes an object, unless it is gone or has been replaced. A bucket with versioning keeps its content.
    pub(super) fn delete(&self, name: &str, generation: &str) -> Result<(), Error> {
        let url = self.url("", &path_of(name), &[("ifGenerationMatch", generation)]);
        let response = self.send(&Method::DELETE, &url, JSON, &[])?;
        match response.status {
            200..300 | 404 | 412 => Ok(()),
            _ => Err(self.error("delete from", &response)),
        }
    }

    /// Returns the URL of a path below the bucket's objects. Empty query values are omitted.
    /// `api` is `/upload` or `/download` for a request with an object's content, and otherwise empty.
    fn url(&self, api: &str, path: &str, query: &[(&str, &str)]) -> String {
        let query = query.iter().filter(|(_, value)| !value.is_empty());
        let query: Vec<_> = query.map(|(name, value)| format!("{name}={}", encode(value))).collect();
        let separator = if query.is_empty() { "" } else { "?" };
        format!("{}{api}/storage/v1/{}{path}{separator}{}", self.endpoint, self.objects, query.join("&"))
    }

    fn send(&self, method: &Method, url: &str, content_type: &str, body: &[u8]) -> Result<Response, Error> {
        self.service.request(|| PreparedRequest {
            method: method.clone(),
            url: url.to_owned(),
            headers: vec![("content-type", content_type.to_owned())],
            body,
        })
    }

    fn post<T: DeserializeOwned>(
        &self,
        operation: &str,
        url: &str,
        body: &Value,
    ) -> Result<Option<T>, Error> {
        let response = self.send(&Method::POST, url, JSON, body.to_string().as_bytes())?;
        if matches!(response.status, 404 | 412) {
            Ok(None)
        } else {
            self.parse(operation, &response).map(Some)
        }
    }

    /// Parses a response that must be successful. `operation` completes the phrase "cannot ... BUCKET".
    fn parse<T: DeserializeOwned>(&self, operation: &str, response: &Response) -> Result<T, Error> {
        if !response.is_success() {
            return Err(self.error(operation, response));
        }

        serde_json::from_slice(&response.body).map_err(|error| {
            let cause = format!("the response is not from the JSON API ({error}); check the endpoint");
            Error::invalid(format!("cannot {operation} {}: {cause}", self.location()))
        })
    }

    fn error(&self, operation: &str, response: &Response) -> Error {
        self.service.response_error(operation, self.location(), response)
    }
}

fn encode(text: &str) -> String {
    utf8_percent_encode(text, IN_QUERY).to_string()
}

/// Returns the end of an object's URL. The slashes in its name are encoded too.
fn path_of(name: &str) -> String {
    format!("/{}", encode(name))
}
