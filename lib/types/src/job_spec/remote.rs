//! Remote jobs, which run in another system. A node submits and polls them over HTTP.
//!
//! This module validates the settings of such a task. For Livy and YARN the requests are built in. With
//! `kind: http`, the spec describes them: `submit` starts the job, and `status` is polled until its state is
//! one of `succeeded` or `failed`.
//!
//! A retry must not start the job twice if the response to `submit` was lost. The submission therefore has to
//! contain a unique name, `{key}`, which either a `find` request looks up or the service deduplicates.

use super::{FailureKind, OPTIONS_MAX, OptionTree, OptionValue, Retry, Transfer};
use crate::encoding::canonical::canonical;
use crate::job_spec::template::Template;
use crate::time::Millis;

/// The placeholder in a remote job's HTTP requests that expands to the job's unique name.
const KEY: &str = "{key}";
/// The settings that apply to every kind.
const SHARED_SETTINGS: [&str; 5] = ["kind", "body", "headers", "ca", "every"];
/// The settings with which the kind `http` describes a service's API.
const HTTP_SETTINGS: [&str; 13] = [
    "submit",
    "id",
    "status",
    "state",
    "succeeded",
    "failed",
    "progress",
    "find",
    "find_body",
    "next_page",
    "idempotent",
    "cancel",
    "cancel_body",
];

/// A job that runs in an external system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    /// The kind of service, the HTTP requests and the rules for interpreting their responses, keyed by spec
    /// field.
    pub settings: OptionTree,
}

canonical!(Remote { 1: settings });

impl Remote {
    /// The kind of a job that does not set `kind`. Its settings describe the service's API.
    pub const DEFAULT_KIND: &str = "http";
    /// The values of `kind`.
    pub const KINDS: [&str; 3] = [Remote::DEFAULT_KIND, "livy", "yarn"];

    /// Returns an error message if the settings are invalid.
    pub fn validation_error(&self) -> Option<String> {
        if self.settings.leaf_count() > OPTIONS_MAX {
            return Some(format!(
                "a remote job can have at most {OPTIONS_MAX} settings, counting each list item"
            ));
        }

        match self.get("kind").as_deref().unwrap_or(Remote::DEFAULT_KIND) {
            Remote::DEFAULT_KIND => self.check_http().err(),
            kind if Remote::KINDS.contains(&kind) => self.check_known_api(kind).err(),
            kind => Some(format!("`{kind}` is not a kind of remote job: use {}", Remote::KINDS.join(", "))),
        }
    }

    /// Returns the default retry policy: that of a transfer, except that a failure of the remote job itself
    /// is not retried. Permanent errors are not retried either (`executors/transfer/src/error.rs`).
    pub fn default_retry() -> Retry {
        // 1: the remote job failed, 64: invalid request, 73: conflict with another writer, 77: access denied.
        Retry { not_on: [1, 64, 73, 77].map(FailureKind::Exit).into(), ..Transfer::default_retry() }
    }

    /// Returns an error message if a task would be killed before it can cancel its job, which it begins to do
    /// one second after the stop signal.
    pub(crate) fn stop_grace_error(stop_grace: Millis) -> Option<&'static str> {
        (stop_grace < Millis::from_secs(2)).then_some("is too short to cancel a remote job; use at least 2s")
    }

    fn get(&self, name: &str) -> Option<String> {
        self.settings.get(name)?.as_text().map(Template::to_string)
    }

    fn has(&self, name: &str) -> bool {
        self.settings.get(name).is_some()
    }

    /// Returns whether one of the named settings contains `placeholder`.
    fn uses(&self, names: [&str; 2], placeholder: &str) -> bool {
        names.into_iter().filter_map(|name| self.get(name)).any(|text| text.contains(placeholder))
    }

    fn require(&self, names: &[&str]) -> Result<(), String> {
        match names.iter().find(|name| !self.has(name)) {
            Some(name) => Err(format!("`{name}` is missing")),
            None => Ok(()),
        }
    }

    /// Returns the first setting that is neither shared by all kinds nor one of `own`.
    fn foreign_setting(&self, own: &[&str]) -> Option<&str> {
        let mut names = self.settings.iter().map(|(name, _)| name);
        names.find(|name| !SHARED_SETTINGS.contains(name) && !own.contains(name))
    }

    /// Checks the settings of a kind whose requests are built in.
    fn check_known_api(&self, kind: &str) -> Result<(), String> {
        if let Some(name) = self.foreign_setting(&["url"]) {
            return Err(format!(
                "`{name}` does not apply to `kind: {kind}`, which needs only `url` and `body`; remove it"
            ));
        }

        self.require(&["url", "body"])?;
        if !self.get("url").is_some_and(|url| is_http_url(&url)) {
            return Err("`url` is not an HTTP URL: use `https://HOST:PORT`".to_owned());
        }
        // A body that starts with `$` may be a template variable, whose value is not known yet.
        if !self.get("body").is_some_and(|body| body.trim_start().starts_with(['{', '$'])) {
            return Err(format!("`body` must be a JSON object for `kind: {kind}`"));
        }
        Ok(())
    }

    fn check_http(&self) -> Result<(), String> {
        if let Some(name) = self.foreign_setting(&HTTP_SETTINGS) {
            return Err(format!(
                "`{name}` does not apply to `kind: http`; set `kind` to `livy` or `yarn`, or describe the \
                 API with `submit` and `status`"
            ));
        }

        for name in ["submit", "status", "find", "cancel"] {
            let Some(request) = self.get(name) else { continue };
            let url = match request.split_once(' ') {
                Some((_method, url)) => url,
                None => request.as_str(),
            };
            if !is_http_url(url) {
                return Err(format!(
                    "`{name}` is not a valid request: use `https://...` or `POST https://...`"
                ));
            }
        }

        self.require(&["submit", "status", "succeeded", "failed"])?;
        for (name, request) in [("find_body", "find"), ("next_page", "find"), ("cancel_body", "cancel")] {
            if self.has(name) && !self.has(request) {
                return Err(format!("`{name}` has no effect without `{request}`"));
            }
        }
        if self.uses(["find", "find_body"], "{page}") && !self.has("next_page") {
            return Err("{page} needs `next_page`, the response field that contains its value".to_owned());
        }

        self.check_identifiable()
    }

    /// Checks that the job can be recognized if the response to its submission is lost.
    fn check_identifiable(&self) -> Result<(), String> {
        if !self.uses(["submit", "body"], KEY) {
            return Err(format!(
                "`body` must contain {KEY}, which expands to a unique name that identifies the job if the \
                 response to `submit` is lost"
            ));
        }

        let is_idempotent = matches!(self.settings.get("idempotent"), Some(OptionValue::Bool(true)));
        if !self.has("find") && !is_idempotent {
            return Err("the job could be submitted twice if a response is lost; set `find` to a request \
                        that lists jobs by name, or set `idempotent: true` if the service deduplicates jobs \
                        by name"
                .to_owned());
        }
        Ok(())
    }
}

/// A variable at the start can supply the scheme.
fn is_http_url(text: &str) -> bool {
    ["http://", "https://", "${"].iter().any(|start| text.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HTTP: [(&str, &str); 6] = [
        ("submit", "https://h/jobs"),
        ("body", r#"{"name": "{key}"}"#),
        ("status", "https://h/jobs/{id}"),
        ("succeeded", "success"),
        ("failed", "dead"),
        ("find", "POST https://h/jobs"),
    ];

    fn error_of(settings: &[(&str, &str)]) -> Option<String> {
        let setting = |(name, value): &(&str, &str)| {
            ((*name).to_owned(), OptionValue::Text(Template::parse(value).unwrap()))
        };
        Remote { settings: settings.iter().map(setting).collect() }.validation_error()
    }

    #[test]
    fn job_must_be_identifiable() {
        assert_eq!(error_of(&HTTP), None);
        for (omitted, expected) in
            [(0, "`submit`"), (1, "{key}"), (2, "`status`"), (4, "`failed`"), (5, "idempotent")]
        {
            let mut settings = HTTP.to_vec();
            settings.remove(omitted);
            let error = error_of(&settings).unwrap();
            assert!(error.contains(expected), "{error}");
        }
        assert!(error_of(&[("submit", "h/jobs")]).unwrap().contains("not a valid request"));
    }

    #[test]
    fn stop_grace_must_leave_time_for_the_cancellation() {
        assert!(Remote::stop_grace_error(Millis::from_secs(1)).is_some());
        assert_eq!(Remote::stop_grace_error(Millis::from_secs(2)), None);
    }

    #[test]
    fn settings_without_effect_are_rejected() {
        for kind in ["livy", "yarn"] {
            let valid = [("kind", kind), ("url", "https://h"), ("body", "{}"), ("ca", "${secrets.ca}")];
            assert_eq!(error_of(&valid), None);
            for name in HTTP_SETTINGS {
                let error = error_of(&[&valid[..], &[(name, "x")]].concat()).unwrap();
                assert!(error.starts_with(&format!("`{name}` does not apply")), "{error}");
            }
            assert_eq!(error_of(&valid[..2]).unwrap(), "`body` is missing");
        }
        for extra in [("url", "https://h"), ("cancel_body", "{}"), ("find_body", "{page}"), ("kind", "x")] {
            assert!(error_of(&[&HTTP[..], &[extra]].concat()).is_some(), "{extra:?}");
        }
    }
}
