//! The `[agent.python]` section.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::args::duration::DurationArg;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Python {
    /// URL of the package index for tasks and projects that set none. If `None`, uses uv's default. Credentials
    /// in these URLs need `policy.index_password`.
    pub(crate) index: Option<String>,
    /// URLs of indexes that are searched before the default index.
    pub(crate) extra_indexes: Vec<String>,
    /// Absolute paths or URLs of directories that contain wheels.
    pub(crate) find_links: Vec<String>,
    /// World-readable PEM file with the CA certificates of the indexes. If `None`, uses the system's.
    pub(crate) ca_file: Option<PathBuf>,
    /// How long an environment is retained after its last use.
    pub(crate) retention: DurationArg,
}

impl Default for Python {
    fn default() -> Python {
        Python::from_variables(|_| None)
    }
}

impl Python {
    /// Takes the settings from the environment variables of uv and pip.
    pub(crate) fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Python {
        let first =
            |names: &[&str]| names.iter().find_map(|name| variable(name).filter(|value| !value.is_empty()));
        let list = |names: &[&str]| -> Vec<String> {
            let value = first(names).unwrap_or_default();
            value.split([' ', '\n', ',']).filter(|item| !item.is_empty()).map(without_name).collect()
        };

        // Like pip, ignore directories that do not exist.
        let locate = |link: String| {
            let link = link.trim_start_matches("file://");
            if is_url(link) {
                Some(link.to_owned())
            } else {
                Some(std::fs::canonicalize(link).ok()?.display().to_string())
            }
        };

        Python {
            index: first(&["UV_DEFAULT_INDEX", "UV_INDEX_URL", "PIP_INDEX_URL"]).as_deref().map(without_name),
            extra_indexes: list(&["UV_INDEX", "UV_EXTRA_INDEX_URL", "PIP_EXTRA_INDEX_URL"]),
            find_links: list(&["UV_FIND_LINKS", "PIP_FIND_LINKS"]).into_iter().filter_map(locate).collect(),
            ca_file: first(&["SSL_CERT_FILE", "PIP_CERT", "REQUESTS_CA_BUNDLE"]).map(PathBuf::from),
            retention: DurationArg::from_secs(14 * 24 * 3600),
        }
    }

    /// Returns the key and the problem of the first invalid setting.
    pub(super) fn problem(&self) -> Option<(&'static str, &'static str)> {
        if !self.index.as_deref().is_none_or(is_url) {
            Some(("agent.python.index", "must be an HTTP or HTTPS URL"))
        } else if !self.extra_indexes.iter().all(|url| is_url(url)) {
            Some(("agent.python.extra_indexes", "must be HTTP or HTTPS URLs"))
        } else if !self.find_links.iter().all(|link| is_url(link) || link.starts_with('/')) {
            Some(("agent.python.find_links", "must be absolute paths, or HTTP or HTTPS URLs"))
        } else if self.ca_file.as_ref().is_some_and(|path| matches!(berth_durable::is_file(path), Ok(false)))
        {
            Some(("agent.python.ca_file", "the file does not exist"))
        } else {
            None
        }
    }
}

fn is_url(text: &str) -> bool {
    text.starts_with("https://") || text.starts_with("http://")
}

/// Removes the name from uv's `NAME=URL`.
fn without_name(index: &str) -> String {
    match index.split_once('=') {
        // An equals sign after a slash is part of the URL.
        Some((name, url)) if !name.contains('/') => url.to_owned(),
        _ => index.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefers_the_variables_of_uv_to_those_of_pip() {
        let variables = [
            ("UV_DEFAULT_INDEX", "own=https://a.example/?b=c"),
            ("PIP_INDEX_URL", "https://b.example"),
            ("PIP_FIND_LINKS", "file:///usr /no/such/dir https://c.example"),
        ];
        let python =
            Python::from_variables(|name| Some(variables.iter().find(|(key, _)| *key == name)?.1.to_owned()));
        assert_eq!(python.index.as_deref(), Some("https://a.example/?b=c"));
        assert_eq!(python.find_links, ["/usr", "https://c.example"]);
        assert_eq!(python.problem(), None);
    }
}
