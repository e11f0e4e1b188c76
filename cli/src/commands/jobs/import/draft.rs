//! A job from another scheduler, converted to spec fields but not yet validated.

use std::collections::BTreeSet;

use serde_json::Value;

pub(super) const EMAIL: &str =
    "no email is sent to this address; create a channel with `berth channel set`, and name it in `notify`";
pub(super) const DOWNLOAD: &str = "list it in `files` with `url` and `checksum`; for a container, put it in the \
    image, or set `container.pull_secret` if it holds registry credentials";
pub(super) const USER: &str = "each run gets its own user; set `security.user` to override it, and list that UID in the node policy's `users`";
pub(super) const NODES: &str = "give the matching nodes an attribute, and select it in `constraints`";
pub(super) const VOLUMES: &str =
    "tasks can access only their `volumes` and the host paths that the node policy allows";
pub(super) const NETWORK: &str = "each task has a private network; see `berth explain tasks.network`";
pub(super) const UNSET: &str = "not set; define it in `env`";
pub(super) const NO_FIELD: &str =
    "not supported by the importer; run `berth explain` to list the spec fields";

#[derive(Debug)]
pub(super) struct Draft {
    /// Identifies the job in the input: its original name, or a line number.
    pub(super) source: String,
    /// The job's name, which may not be valid in a spec yet.
    pub(super) name: String,
    /// The spec's fields, or the reason the job cannot be converted.
    pub(super) fields: Result<Value, String>,
    pub(super) unsupported: Vec<Unsupported>,
}

/// A feature of the source job that the spec does not reproduce.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Unsupported {
    pub(super) what: String,
    /// Why it is unsupported, and a workaround.
    pub(super) reason: String,
    /// True if the job would behave differently, so that its spec must not be applied as it is.
    pub(super) is_blocking: bool,
}

impl Unsupported {
    /// A difference in behavior. The spec cannot be applied until someone resolves it.
    pub(super) fn new(what: impl Into<String>, reason: impl Into<String>) -> Unsupported {
        Unsupported { what: what.into(), reason: reason.into(), is_blocking: true }
    }

    /// A difference that is known not to change what runs, when, or with which inputs and outputs. It is only
    /// reported.
    pub(super) fn note(what: impl Into<String>, reason: impl Into<String>) -> Unsupported {
        Unsupported { is_blocking: false, ..Unsupported::new(what, reason) }
    }
}

/// Escapes `${`, which would otherwise start a template variable in a spec.
pub(super) fn literal(text: &str) -> String {
    text.replace("${", "$${")
}

/// Returns a task's `command`. If there are `setup` commands, an outer shell runs those first.
pub(super) fn with_setup(setup: &[String], command: &[String]) -> Vec<String> {
    let script = format!("{} && exec \"$@\"", setup.join(" && "));
    let outer = if setup.is_empty() { Vec::new() } else { vec!["/bin/sh", "-c", script.as_str(), "sh"] };
    outer.into_iter().chain(command.iter().map(String::as_str)).map(literal).collect()
}

/// The distinct words in `text` that could be names of variables.
pub(super) fn variables(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').collect()
}
