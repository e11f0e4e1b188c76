//! The settings of a remote job: one file each, named after the spec's fields. The servers add `key`, and
//! `submitted` if an earlier attempt is known or likely to have started the job.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use serde_json::{Map, Value};

use crate::error::Error;

const DEFAULT_POLL_INTERVAL: Duration = Duration::from_secs(15);

/// The values may contain secrets.
pub(super) struct Settings(BTreeMap<String, String>);

impl Settings {
    pub(super) fn read(dir: &Path) -> Result<Settings, Error> {
        let read = |file: io::Result<fs::DirEntry>| {
            let file = file?;
            Ok((file.file_name().to_string_lossy().into_owned(), fs::read_to_string(file.path())?))
        };
        let settings: io::Result<_> = fs::read_dir(dir).and_then(|files| files.map(read).collect());
        settings.map(Settings).map_err(|error| Error::from_disk("read the remote job's settings", &error))
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn require(&self, name: &str) -> Result<&str, Error> {
        self.get(name).ok_or_else(|| Error::invalid(format!("`{name}` is missing")))
    }

    /// Returns the name that identifies the job. It consists of lowercase letters, digits and `-`.
    pub(super) fn key(&self) -> Result<&str, Error> {
        self.require("key").map(str::trim)
    }

    pub(super) fn poll_interval(&self) -> Result<Duration, Error> {
        let Some(text) = self.get("every") else { return Ok(DEFAULT_POLL_INTERVAL) };
        let millis = text.trim().parse().map_err(|_| Error::invalid("`every` is not a number"))?;
        Ok(Duration::from_millis(millis))
    }

    /// Returns `body` as a JSON object, with `{key}` expanded.
    pub(super) fn json_body(&self) -> Result<Map<String, Value>, Error> {
        // An error about the type of a value would quote it, so parse any value first.
        match serde_json::from_str(&self.require("body")?.replace("{key}", self.key()?)) {
            Ok(Value::Object(fields)) => Ok(fields),
            Ok(_) => Err(Error::invalid("`body` must be a JSON object")),
            Err(error) => Err(Error::invalid(format!("`body` is not valid JSON: {error}"))),
        }
    }
}

/// The address of a service. Its query, such as `?user.name=etl`, is sent with every request.
pub(super) struct BaseUrl {
    root: String,
    query: String,
}

impl BaseUrl {
    /// Parses `url`, which may already end with `api_path`.
    pub(super) fn new(url: &str, api_path: &str) -> BaseUrl {
        let (root, query) = url.trim().split_once('?').unwrap_or((url.trim(), ""));
        let root = root.trim_end_matches('/');
        BaseUrl {
            root: root.strip_suffix(api_path).unwrap_or(root).to_owned() + api_path,
            query: query.into(),
        }
    }

    /// Appends a path, which may have a query of its own.
    pub(super) fn join(&self, path: &str) -> String {
        let BaseUrl { root, query } = self;
        match (query.is_empty(), path.contains('?')) {
            (true, _) => format!("{root}{path}"),
            (false, true) => format!("{root}{path}&{query}"),
            (false, false) => format!("{root}{path}?{query}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_url_keeps_prefix_and_query() {
        let join = |url, path| BaseUrl::new(url, "/batches").join(path);
        assert_eq!(join("http://h/livy/", "/7"), "http://h/livy/batches/7");
        assert_eq!(join("http://h/batches?doAs=a", ""), "http://h/batches?doAs=a");
        assert_eq!(join("http://h?doAs=a", "?from=1"), "http://h/batches?from=1&doAs=a");
    }
}
