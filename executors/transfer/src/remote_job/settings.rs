//! The settings of a remote job.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_transfer_spec::document::{Remote, RemoteAttempt, RemoteText};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::error::Error;
use crate::spec::unsupported_document;

const DEFAULT_POLL_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Service {
    #[default]
    Http,
    Livy,
    Yarn,
}

/// The fields of `remote` in a job spec.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Options {
    pub(super) kind: Service,
    pub(super) url: Option<RemoteText>,
    pub(super) body: Option<RemoteText>,
    pub(super) headers: Vec<RemoteText>,
    pub(super) ca: Option<RemoteText>,
    pub(super) submit: Option<RemoteText>,
    pub(super) id: Option<RemoteText>,
    pub(super) status: Option<RemoteText>,
    pub(super) state: Vec<RemoteText>,
    pub(super) succeeded: Vec<RemoteText>,
    pub(super) failed: Vec<RemoteText>,
    pub(super) progress: Option<RemoteText>,
    pub(super) find: Option<RemoteText>,
    pub(super) find_body: Option<RemoteText>,
    pub(super) next_page: Option<RemoteText>,
    pub(super) cancel: Option<RemoteText>,
    pub(super) cancel_body: Option<RemoteText>,
    /// The servers require this of a job without `find`, so the absence of `find` implies it.
    #[serde(rename = "idempotent")]
    _idempotent: bool,
    /// The poll interval in milliseconds.
    every: Option<u64>,
}

/// Secrets are read only after the options have been decoded, so a decoding error cannot quote one.
pub(super) struct Settings {
    pub(super) options: Options,
    pub(super) attempt: RemoteAttempt,
    dir: PathBuf,
}

impl Settings {
    pub(super) fn new(remote: Remote, dir: &Path) -> Result<Settings, Error> {
        let options = remote.options.decode().map_err(unsupported_document)?;
        Ok(Settings { options, attempt: remote.attempt, dir: dir.to_owned() })
    }

    fn read(&self, text: &RemoteText) -> Result<String, Error> {
        match text {
            RemoteText::Plain(text) => Ok(text.clone()),
            RemoteText::Secret { file } => fs::read_to_string(self.dir.join(file))
                .map_err(|error| Error::from_disk("read a secret of the remote job", &error)),
        }
    }

    /// Returns the value of an option, which may contain secrets.
    pub(super) fn get(&self, option: &Option<RemoteText>) -> Result<Option<String>, Error> {
        option.as_ref().map(|text| self.read(text)).transpose()
    }

    pub(super) fn require(&self, name: &str, option: &Option<RemoteText>) -> Result<String, Error> {
        self.get(option)?.ok_or_else(|| Error::invalid(format!("`{name}` is missing")))
    }

    /// Returns the non-empty lines of a list's items. A secret or a block of YAML can have several.
    pub(super) fn lines(&self, items: &[RemoteText]) -> Result<Vec<String>, Error> {
        let mut lines = Vec::new();
        for item in items {
            let text = self.read(item)?;
            lines.extend(text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned));
        }
        Ok(lines)
    }

    pub(super) fn key(&self) -> &str {
        &self.attempt.key
    }

    pub(super) fn poll_interval(&self) -> Duration {
        self.options.every.map_or(DEFAULT_POLL_INTERVAL, Duration::from_millis)
    }

    /// Returns `body` as a JSON object, with `{key}` expanded.
    pub(super) fn json_body(&self) -> Result<Map<String, Value>, Error> {
        let body = self.require("body", &self.options.body)?.replace("{key}", self.key());
        // An error about the type of a value would quote it, so parse any value first.
        match serde_json::from_str(&body) {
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
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_are_read_verbatim_and_never_quoted() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("0"), "Key: \"hunter2\\\n").unwrap();
        let settings = |options: Value| {
            let remote = json!({ "options": options, "attempt": { "key": "k" } });
            Settings::new(serde_json::from_value(remote).unwrap(), dir.path())
        };

        let valid = settings(json!({ "headers": ["A: b", { "file": "0" }], "idempotent": true })).unwrap();
        assert_eq!(valid.lines(&valid.options.headers).unwrap(), ["A: b", "Key: \"hunter2\\"]);

        for options in [json!({ "every": { "file": "0" } }), json!({ "colour": { "file": "0" } })] {
            let Err(error) = settings(options) else { panic!("invalid options were accepted") };
            assert!(!error.message.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn base_url_keeps_prefix_and_query() {
        let join = |url, path| BaseUrl::new(url, "/batches").join(path);
        assert_eq!(join("http://h/livy/", "/7"), "http://h/livy/batches/7");
        assert_eq!(join("http://h/batches?doAs=a", ""), "http://h/batches?doAs=a");
        assert_eq!(join("http://h?doAs=a", "?from=1"), "http://h/batches?from=1&doAs=a");
    }
}
