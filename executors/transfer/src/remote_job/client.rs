//! Sends the requests of a remote job, each exactly once, and reads JSON responses.
//!
//! A remote job runs in another system, such as Livy or YARN. This client never retries, because repeating a
//! submission could start the job twice. It marks temporary failures as `Kind::Unavailable`, and leaves the
//! decision to its caller. It also follows redirects itself, to control which servers receive the secrets in
//! the headers.

use serde_json::Value;
use ureq::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};

use super::settings::Settings;
use crate::error::{Error, Kind};
use crate::http::one_shot::OneShot;
use crate::http::{self, Response};

/// Maximum number of response characters quoted in a message.
const MAX_EXCERPT_CHARS: usize = 300;

const MAX_REDIRECTS: usize = 3;

pub(super) struct Client {
    http: OneShot,
    /// Headers for every request. They may contain secrets.
    headers: HeaderMap,
    follows_other_servers: bool,
}

impl Client {
    /// Creates a client with the job's `ca` and `headers`. `defaults` are lowercase headers that the job can
    /// override.
    pub(super) fn new(
        settings: &Settings,
        defaults: &[(&'static str, &'static str)],
    ) -> Result<Client, Error> {
        let mut headers = HeaderMap::new();
        for line in settings.lines(&settings.options.headers)? {
            let (name, value) = parse_header(&line)
                .ok_or_else(|| Error::invalid("invalid header; use the form `Name: value`"))?;
            headers.append(name, value);
        }

        let json = [("content-type", "application/json"), ("accept", "application/json")];
        for (name, value) in json.iter().chain(defaults) {
            headers.entry(*name).or_insert(HeaderValue::from_static(value));
        }

        let ca = settings.get(&settings.options.ca)?;
        Ok(Client { http: OneShot::new(ca.as_deref())?, headers, follows_other_servers: false })
    }

    /// Allows redirects to other servers, which then receive the headers. They still cannot leave TLS.
    pub(super) fn following_other_servers(self) -> Client {
        Client { follows_other_servers: true, ..self }
    }

    /// Sends a request, and follows the redirects that repeat it unchanged.
    fn exchange(&self, method: &Method, url: &str, body: &str) -> Result<Response, Error> {
        let mut url = url.to_owned();
        for _ in 0..=MAX_REDIRECTS {
            let response = self.http.send(method, &url, &self.headers, body)?;
            let repeats = matches!(response.status, 307 | 308)
                || (matches!(response.status, 301..=303) && method == Method::GET);
            if !repeats {
                return Ok(response);
            }

            let Some(target) = response.header("location") else { return Ok(response) };
            let keeps_tls = target.starts_with("https://") || url.starts_with("http://");
            url = match resolve_on_same_server(&url, target) {
                Some(url) => url,
                None if self.follows_other_servers && keeps_tls => target.to_owned(),
                None => return Err(Error::invalid("the service redirects to another server; use its URL")),
            };
        }
        Err(Error::new(Kind::Unavailable, "the service keeps redirecting"))
    }

    /// Sends a request that must succeed.
    pub(super) fn send(&self, method: &Method, url: &str, body: &str) -> Result<Response, Error> {
        ensure_success(self.exchange(method, url, body)?)
    }

    /// Sends a request for something that may not exist. Returns `None` on HTTP 404 and 410.
    pub(super) fn query(&self, method: &Method, url: &str, body: &str) -> Result<Option<Response>, Error> {
        let response = self.exchange(method, url, body)?;
        if matches!(response.status, 404 | 410) { Ok(None) } else { ensure_success(response).map(Some) }
    }

    /// Fetches a JSON document that may not exist.
    pub(super) fn get(&self, url: &str) -> Result<Option<Value>, Error> {
        self.query(&Method::GET, url, "")?.as_ref().map(json).transpose()
    }
}

/// Returns the URL of a link in the response to `url`, or `None` if it leads to another server, which must not
/// receive the secrets in the headers.
pub(super) fn resolve_on_same_server(url: &str, link: &str) -> Option<String> {
    let origin = |url: &str| {
        let uri: Uri = url.parse().ok()?;
        Some(format!("{}://{}", uri.scheme()?, uri.authority()?))
    };

    let own = origin(url)?;
    if link.starts_with('/') {
        return Some(own + link);
    }

    let is_same_server = origin(link)? == own;
    is_same_server.then(|| link.to_owned())
}

fn parse_header(line: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = line.split_once(':')?;
    Some((name.trim().parse().ok()?, HeaderValue::from_bytes(value.trim().as_bytes()).ok()?))
}

fn ensure_success(response: Response) -> Result<Response, Error> {
    let kind = match response.status {
        // "See Other" is how some services point to the job that they have created.
        200..300 | 303 => return Ok(response),
        401 | 403 => Kind::AccessDenied,
        // A conflict usually means that the service is still processing an earlier request for this job.
        status if status == 409 || http::is_transient(status) => Kind::Unavailable,
        _ => Kind::Invalid,
    };
    let text = excerpt(&String::from_utf8_lossy(&response.body));
    Err(Error::new(kind, format!("the service returned HTTP {}: {text}", response.status)))
}

pub(super) fn json(response: &Response) -> Result<Value, Error> {
    serde_json::from_slice(&response.body).map_err(|_| {
        let text = excerpt(&String::from_utf8_lossy(&response.body));
        Error::invalid(format!("the response is not valid JSON: {text}"))
    })
}

/// Returns the string or number at a dotted path such as `job.state` or `jobs.0.id`. An empty string counts
/// as absent.
pub(super) fn field(document: &Value, path: &str) -> Option<String> {
    let value = path.trim().split('.').try_fold(document, |value, name| match value {
        Value::Array(values) => values.get(name.parse::<usize>().ok()?),
        value => value.get(name),
    })?;
    match value {
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Like [`field`], for a field that the service's API guarantees.
pub(super) fn require_field(document: &Value, path: &str) -> Result<String, Error> {
    field(document, path).ok_or_else(|| {
        let text = excerpt(&document.to_string());
        Error::invalid(format!("the response has no `{path}`: {text}; check `kind` and `url`"))
    })
}

/// Returns the start of `text` as a single line.
pub(super) fn excerpt(text: &str) -> String {
    text.trim_end().chars().take(MAX_EXCERPT_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
