//! Remote jobs of the kind `http`: a JSON API whose requests and responses are described by the spec.
//!
//! The spec has templates for the `submit` and `status` requests, and optionally for `find` and `cancel`.
//! They can contain these placeholders:
//!
//! - `{key}`: the unique name that Berth gives the job, which is the same for a task's attempts.
//! - `{id}`: the name that the service has given the job.
//! - `{page}` and `{offset}`: the token of a list's next page, and the number of jobs listed so far.
//!
//! `find` looks for the key, to learn whether an earlier attempt has submitted the job. A wrong "not found"
//! would run the job twice, so it fails instead if a list seems to have pages that it cannot read.

use std::cell::Cell;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use ureq::http::Method;

use super::client::{Client, excerpt, field, json, resolve_on_same_server};
use super::settings::Settings;
use super::{Api, Phase, Status};
use crate::error::Error;
use crate::http::Response;

/// Maximum number of pages that one lookup reads.
const MAX_PAGES: usize = 1000;
/// Maximum number of fields of a failed job's status that are copied to the log.
const MAX_LOGGED_FIELDS: usize = 10_000;
/// The characters that are percent-encoded in an ID or a page token. Some IDs are paths.
const ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'/').remove(b':');
/// Words in the names of the fields in which services explain a failure, the most specific one first.
const EXPLAINING_WORDS: [&str; 5] = ["message", "exception", "error", "reason", "diagnostics"];

pub(super) struct Generic {
    client: Client,
    key: String,
    submit: Request,
    status: Request,
    find: Option<Request>,
    cancel: Option<Request>,
    /// JSON path of the job ID in the service's responses.
    id: String,
    /// JSON paths of the job's state. The first one that a response has counts.
    state: Vec<String>,
    /// JSON path of the job's progress.
    progress: Option<String>,
    /// JSON path of the URL or token of a list's next page.
    next_page: Option<String>,
    succeeded: Vec<String>,
    failed: Vec<String>,
    /// A status response has contained the key, so one without it describes another job.
    status_shows_key: Cell<bool>,
}

#[derive(Clone)]
struct Request {
    method: Method,
    url: String,
    body: String,
}

impl Request {
    /// Parses `POST https://...` or a bare URL.
    fn parse(text: &str, default_method: Method, body: &str) -> Result<Request, Error> {
        let (method, url) = match text.trim().split_once(' ') {
            Some((method, url)) => {
                let known = method.to_uppercase().parse();
                (known.map_err(|_| Error::invalid(format!("`{method}` is not an HTTP method")))?, url.trim())
            }
            None => (default_method, text.trim()),
        };
        Ok(Request { method, url: url.to_owned(), body: body.to_owned() })
    }

    fn contains(&self, placeholder: &str) -> bool {
        self.url.contains(placeholder) || self.body.contains(placeholder)
    }

    /// Expands a placeholder. The value comes from the service, and is escaped for the URL and for JSON.
    fn with(&self, placeholder: &str, value: &str) -> Request {
        let quoted = Value::from(value).to_string();
        Request {
            method: self.method.clone(),
            url: self.url.replace(placeholder, &utf8_percent_encode(value, ENCODED).to_string()),
            body: self.body.replace(placeholder, &quoted[1..quoted.len() - 1]),
        }
    }

    /// Returns the request for the page at `link`.
    fn follow(&self, link: &str) -> Result<Request, Error> {
        let url = resolve_on_same_server(&self.url, link).ok_or_else(|| {
            Error::invalid("the next page is not a URL on the same server; for a token, use {page} in `find`")
        })?;
        Ok(Request { url, ..self.clone() })
    }
}

impl Generic {
    pub(super) fn new(settings: &Settings) -> Result<Generic, Error> {
        let options = &settings.options;
        let body = settings.get(&options.body)?.unwrap_or_default();
        let find_body = settings.get(&options.find_body)?.unwrap_or_default();
        let cancel_body = settings.get(&options.cancel_body)?.unwrap_or_default();
        let find = settings.get(&options.find)?;
        let cancel = settings.get(&options.cancel)?;
        let state = settings.lines(&options.state)?;

        Ok(Generic {
            client: Client::new(settings, &[])?,
            key: settings.key().to_owned(),
            submit: Request::parse(&settings.require("submit", &options.submit)?, Method::POST, &body)?,
            status: Request::parse(&settings.require("status", &options.status)?, Method::GET, "")?,
            find: find.map(|text| Request::parse(&text, Method::GET, &find_body)).transpose()?,
            cancel: cancel.map(|text| Request::parse(&text, Method::DELETE, &cancel_body)).transpose()?,
            id: settings.get(&options.id)?.unwrap_or_else(|| "id".to_owned()),
            state: if state.is_empty() { vec!["state".to_owned()] } else { state },
            progress: settings.get(&options.progress)?,
            next_page: settings.get(&options.next_page)?,
            succeeded: settings.lines(&options.succeeded)?,
            failed: settings.lines(&options.failed)?,
            status_shows_key: Cell::new(false),
        })
    }

    fn send(&self, request: &Request) -> Result<Response, Error> {
        let Request { method, url, body } = request.with("{key}", &self.key);
        self.client.send(&method, &url, &body)
    }

    fn query(&self, request: &Request) -> Result<Option<Response>, Error> {
        let Request { method, url, body } = request.with("{key}", &self.key);
        self.client.query(&method, &url, &body)
    }

    /// Returns the key if the requests address the job by its key alone, so that it needs no ID.
    fn key_as_id(&self) -> Option<String> {
        let needs_id =
            self.status.contains("{id}") || self.cancel.iter().any(|cancel| cancel.contains("{id}"));
        (!needs_id).then(|| self.key.clone())
    }

    /// Sends a `find` request whose path names the job.
    fn find_by_path(&self, find: &Request) -> Result<Option<String>, Error> {
        let Some(response) = self.query(find)? else { return Ok(None) };
        let document = json(&response)?;

        let id = find_id(&document, &self.key, &self.id).or_else(|| field(&document, &self.id));
        // A response with a state shows that the job exists, so a missing ID must not be reported as "not
        // found".
        if id.is_none() && self.state_of(&document).is_some() {
            return self.key_as_id().map(Some).ok_or_else(|| self.missing_id());
        }
        Ok(id)
    }

    /// Reads the pages of a list until it finds the job or the list ends.
    fn find_in_list(&self, find: &Request) -> Result<Option<String>, Error> {
        let mut request = find.with("{page}", "").with("{offset}", "0");
        let mut listed = 0;
        for _ in 0..MAX_PAGES {
            let Some(response) = self.query(&request)? else {
                // A search for the key may answer 404 if nothing matches.
                if find.contains("{key}") {
                    return Ok(None);
                }
                return Err(Error::invalid("the `find` request returned HTTP 404 instead of a list of jobs"));
            };

            let page = json(&response)?;
            if let Some(id) = find_id(&page, &self.key, &self.id) {
                return Ok(Some(id));
            }

            let jobs = longest_list(&page);
            if jobs.iter().any(|job| contains_key(job, &self.key)) {
                return self.key_as_id().map(Some).ok_or_else(|| self.missing_id());
            }

            listed += jobs.len();
            // Get the next page by a token, a link or an offset. If none of them is available although the
            // page says that more jobs exist, leave the loop and fail.
            let next = self.next_page.as_ref().and_then(|path| field(&page, path));
            let next_request = match next.or_else(|| next_link(&response)) {
                Some(token) if find.contains("{page}") => find.with("{page}", &token),
                Some(link) => request.follow(&link)?,
                None if find.contains("{offset}") && !jobs.is_empty() => find.clone(),
                None if announces_more(&page, listed) => break,
                None => return Ok(None),
            };
            request = next_request.with("{offset}", &listed.to_string());
        }

        Err(Error::invalid(format!(
            "the list continues after {listed} jobs, so the job could be submitted twice; look it up by \
             {{key}} in `find`, or read all pages with `next_page` or {{offset}}"
        )))
    }

    fn state_of(&self, job: &Value) -> Option<String> {
        self.state.iter().find_map(|path| field(job, path))
    }

    fn missing_id(&self) -> Error {
        Error::invalid(format!("the `find` response has the job, but no ID in `{}`; check `id`", self.id))
    }

    /// Returns whether the status of the job `id` is that of our job. Some services reuse IDs.
    ///
    /// The key in the request or the response proves it. Otherwise, `find` must still return this ID. Without
    /// `find`, the status is trusted unless earlier responses had the key.
    fn is_ours(&self, id: &str, status: &Value) -> Result<bool, Error> {
        if self.status.contains("{key}") || contains_key(status, &self.key) {
            self.status_shows_key.set(true);
            Ok(true)
        } else if self.can_find() {
            Ok(self.find()?.is_some_and(|found| found == id))
        } else {
            Ok(!self.status_shows_key.get())
        }
    }
}

impl Api for Generic {
    fn find(&self) -> Result<Option<String>, Error> {
        let Some(find) = &self.find else { return Ok(None) };

        let has_key_in_path = find.url.split('?').next().is_some_and(|path| path.contains("{key}"));
        if has_key_in_path { self.find_by_path(find) } else { self.find_in_list(find) }
    }

    fn submit(&self) -> Result<Option<String>, Error> {
        let response = self.send(&self.submit)?;
        let id = json(&response).ok().and_then(|job| field(&job, &self.id));
        Ok(id.or_else(|| self.key_as_id()))
    }

    fn status(&self, id: &str) -> Result<Option<Status>, Error> {
        let Some(response) = self.query(&self.status.with("{id}", id))? else { return Ok(None) };
        let job = json(&response)?;
        if !self.is_ours(id, &job)? {
            return Ok(None);
        }

        let state = self.state_of(&job).unwrap_or_else(|| "no state yet".to_owned());
        let is_in = |states: &[String]| states.iter().any(|one| one.eq_ignore_ascii_case(&state));
        let (phase, detail) = if is_in(&self.succeeded) {
            (Phase::Succeeded, String::new())
        } else if is_in(&self.failed) {
            (Phase::Failed, explanation(&job))
        } else {
            let final_states = [&self.succeeded[..], &self.failed].concat().join(", ");
            (Phase::Running, format!("waiting for one of {final_states}"))
        };

        let percent = self.progress.as_ref().and_then(|path| field(&job, path)?.parse().ok());
        Ok(Some(Status { phase, state, percent, detail }))
    }

    fn cancel(&self, id: &str) -> Result<(), Error> {
        let cancel =
            self.cancel.as_ref().ok_or_else(|| Error::invalid("its spec has no `cancel` request"))?;
        self.send(&cancel.with("{id}", id)).map(drop)
    }

    fn can_find(&self) -> bool {
        self.find.is_some()
    }
}

/// Describes a failed job: the field that is most likely to explain the failure, and then all fields of its status.
fn explanation(job: &Value) -> String {
    let mut fields = Vec::new();
    flatten("", job, &mut fields);

    let named = |word: &str| {
        fields.iter().find_map(|(path, value)| {
            let text = value.as_str().filter(|text| !text.trim().is_empty())?;
            path.to_lowercase().contains(word).then_some(text)
        })
    };
    let mut lines = vec![EXPLAINING_WORDS.into_iter().find_map(named).unwrap_or_default().trim().to_owned()];

    // Strings are not escaped, so that a traceback stays readable and a secret can be masked.
    for (path, value) in &fields {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        lines.push(format!("{path}: {text}"));
    }
    lines.join("\n")
}

/// Appends the scalars in `value` to `fields`, each with its dotted path.
fn flatten<'a>(path: &str, value: &'a Value, fields: &mut Vec<(String, &'a Value)>) {
    let child =
        |name: &str| excerpt(&if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") });
    match value {
        Value::Null => {}
        Value::Object(members) => {
            for (name, member) in members {
                flatten(&child(name), member, fields);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                flatten(&child(&index.to_string()), item, fields);
            }
        }
        Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            if fields.len() < MAX_LOGGED_FIELDS {
                fields.push((path.to_owned(), value));
            }
        }
    }
}

/// Returns the values of an array or an object.
fn children(value: &Value) -> impl Iterator<Item = &Value> {
    let elements = value.as_array().into_iter().flatten();
    let members = value.as_object().into_iter().flat_map(|map| map.values());
    elements.chain(members)
}

/// Returns the ID of the innermost object that has one and contains `key`.
fn find_id(value: &Value, key: &str, id_path: &str) -> Option<String> {
    if let Some(inner) = children(value).find_map(|child| find_id(child, key, id_path)) {
        return Some(inner);
    }

    let id = field(value, id_path)?;
    contains_key(value, key).then_some(id)
}

/// Returns whether a string in `value` contains `key`. A match that is followed by a digit is another key, as
/// `job-12` is for `job-1`.
fn contains_key(value: &Value, key: &str) -> bool {
    match value.as_str() {
        Some(text) => text.split(key).skip(1).any(|rest| !rest.starts_with(|c: char| c.is_ascii_digit())),
        None => children(value).any(|child| contains_key(child, key)),
    }
}

/// Returns the longest array that is not inside another one. In a page, this is the list of jobs.
fn longest_list(value: &Value) -> &[Value] {
    match value {
        Value::Array(values) => values,
        value => children(value).map(longest_list).max_by_key(|list| list.len()).unwrap_or_default(),
    }
}

/// Returns the target of the `Link` header with `rel="next"` (RFC 8288).
fn next_link(response: &Response) -> Option<String> {
    let headers = response.headers.get_all("link").into_iter().filter_map(|value| value.to_str().ok());
    let mut links = headers.flat_map(|header| header.split('<')).filter_map(|link| link.split_once('>'));
    let (target, _) = links.find(|(_, parameters)| parameters.replace('"', "").contains("rel=next"))?;
    Some(target.to_owned())
}

/// Returns whether a page says, in one of the common ways, that the list has more than `listed` jobs.
fn announces_more(page: &Value, listed: usize) -> bool {
    page.as_object().into_iter().flatten().any(|(name, value)| {
        match name.to_lowercase().replace(['_', '-'], "").as_str() {
            "total" | "totalcount" | "totalentries" | "totalsize" | "totalelements" => {
                value.as_u64().is_some_and(|total| total > listed as u64)
            }
            "hasmore" | "hasnext" | "istruncated" => value == true,
            "next" | "nextpage" | "nextlink" | "nexttoken" | "nextpagetoken" | "nextcursor"
            | "continuationtoken" | "@odata.nextlink" => value.as_str().is_some_and(|next| !next.is_empty()),
            "meta" | "links" | "paging" | "pagination" => announces_more(value, listed),
            _ => false,
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn finds_job_by_whole_key_anywhere_in_response() {
        let list = json!({ "id": 1, "jobs": [
            { "id": 6, "name": "berth-1-0-60" },
            { "id": 7, "name": "berth-1-0-5" },
            { "id": 8, "conf": { "tags": ["x", "by berth-1-0-6"] } },
            { "job": { "id": "nine" }, "name": "berth-1-0-7" },
        ] });
        assert_eq!(find_id(&list, "berth-1-0-6", "id").as_deref(), Some("8"));
        assert_eq!(find_id(&list, "berth-1-0-7", "job.id").as_deref(), Some("nine"));
        assert_eq!(find_id(&list, "berth-1-0-8", "id"), None);
        assert_eq!(field(&list, "jobs.1.name").as_deref(), Some("berth-1-0-5"));
    }

    #[test]
    fn parses_optional_method_prefix() {
        let request = |text| Request::parse(text, Method::DELETE, "").map(|request| request.method);
        assert_eq!(request("post https://h/x"), Ok(Method::POST));
        assert_eq!(request("https://h/x"), Ok(Method::DELETE));
        assert!(request("§ https://h/x").is_err());
    }

    #[test]
    fn service_cannot_redirect_request() {
        let request = Request::parse("https://h/jobs/{id}", Method::GET, r#"{"id":"{id}"}"#).unwrap();
        let filled = request.with("{id}", "a?\"");
        assert_eq!((&*filled.url, &*filled.body), ("https://h/jobs/a%3F%22", r#"{"id":"a?\""}"#));
        assert_eq!(filled.follow("/p2").unwrap().url, "https://h/p2");
        assert!(filled.follow("https://other/p2").is_err() && filled.follow("http://h/p2").is_err());
    }
}
