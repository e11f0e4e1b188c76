//! A job of another scheduler in the words of specs, before it is checked.

use std::collections::BTreeSet;

use serde_json::Value;

pub(super) const NOTIFY: &str = "messages about jobs go to channels: write `notify: CHANNEL`";
pub(super) const DOWNLOAD: &str =
    "a download needs a checksum: write it in `files`, with `url` and `checksum`";
pub(super) const USER: &str = "each run has a user of its own; `rights.user` names another one";
pub(super) const NODES: &str = "give nodes an attribute for this, and name it in `constraints`";
pub(super) const POOL: &str = "put these nodes into a pool, and write `constraints: [pool == NAME]`";
pub(super) const VOLUMES: &str =
    "tasks see their `volumes`, and the paths that the policy of their node names";
pub(super) const NETWORK: &str = "a task has a network of its own: see `berth explain tasks.network`";
pub(super) const NO_FIELD: &str = "the import has no field for this; `berth explain` lists what specs have";

#[derive(Debug)]
pub(super) struct Draft {
    /// As the other scheduler writes it.
    pub(super) name: String,
    /// The table of the spec's fields, or why there can be no spec.
    pub(super) fields: Result<Value, String>,
    pub(super) lost: Vec<Lost>,
}

/// Something that the spec does not do as the other scheduler did.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Lost {
    pub(super) what: String,
    /// The reason, and a way out.
    pub(super) why: String,
}

impl Lost {
    pub(super) fn new(what: impl Into<String>, why: impl Into<String>) -> Lost {
        Lost { what: what.into(), why: why.into() }
    }
}

/// Keeps a text as it is. In a spec, `${` would begin a variable.
pub(super) fn literal(text: &str) -> String {
    text.replace("${", "$${")
}

/// The names in a text that begin with a prefix such as `SLURM_`, each once.
pub(super) fn variables<'a>(text: &'a str, prefix: &str) -> BTreeSet<&'a str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with(prefix)).collect()
}
