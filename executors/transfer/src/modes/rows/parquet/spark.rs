//! The log of a file sink of Spark Structured Streaming (`FileStreamSinkLog`), which names the committed files.
//!
//! The files of a failed batch stay in the directory, and its retry writes their rows again. The log has a file for
//! each batch, named after its number. One that ends in `.compact` also covers all earlier batches. The first line
//! is a version, and each further one is a JSON object.

use std::collections::HashSet;
use std::io::{BufRead as _, Read as _};

use serde::Deserialize;

use super::{log_entries, open_log};
use crate::error::{Error, Kind};
use crate::spec::{TransferSpec, location};
use crate::store::{self, Entry};

const LOG: &str = "_spark_metadata";
const VERSION: &str = "v1";
/// Bounds the memory for a file of the log. Spark's driver also holds it in memory.
const MAX_LOG_BYTES: u64 = 4 << 30;

#[derive(Deserialize)]
struct Record {
    /// The URL at which Spark has written the file. Its name includes a UUID.
    path: String,
    action: String,
}

/// If `root` is a sink, removes the entries below it that its log lacks, as Spark does when it reads them.
pub(super) fn keep_committed(spec: &TransferSpec, root: &str, entries: &mut Vec<Entry>) -> Result<(), Error> {
    let Some(committed) = committed_names(spec, root)? else { return Ok(()) };
    let source = spec.from.trim_end_matches('/');
    let prefix = format!("{root}/");

    entries.retain(|Entry { path, .. }| {
        let is_in_sink = format!("{source}/{path}").starts_with(&prefix);
        let is_kept = !is_in_sink || committed.contains(file_name(path));
        if !is_kept {
            spec.report.skipped(path, format_args!("{LOG} does not list it as committed"));
        }
        is_kept
    });
    Ok(())
}

/// Returns the names of the committed files, or `None` if there is no log.
fn committed_names(spec: &TransferSpec, root: &str) -> Result<Option<HashSet<String>>, Error> {
    let Some(log) = open_log(spec, root, LOG) else { return Ok(None) };
    let mut batches = Vec::new();
    for entry in log_entries(&*log) {
        let entry = entry?;
        if let Ok(number) = entry.path.trim_end_matches(".compact").parse::<u64>() {
            batches.push((number, entry));
        }
    }
    if batches.is_empty() {
        return Ok(None);
    }

    batches.sort_by_key(|(number, _)| *number);
    let first = batches.iter().rposition(|(_, entry)| entry.path.ends_with(".compact")).unwrap_or(0);

    let mut names = HashSet::new();
    for (number, entry) in batches.into_iter().skip(first) {
        let unreadable = || {
            let place = format!("batch {number} of {}/{LOG}", location::masked(root));
            Error::new(
                Kind::Rejected,
                format!("cannot read {place}: its format is unknown; export it with Spark"),
            )
        };

        let mut lines = store::reader(&*log, entry).take(MAX_LOG_BYTES).lines();
        if lines.next().transpose().map_err(Error::from_read)?.as_deref() != Some(VERSION) {
            return Err(unreadable());
        }
        for line in lines {
            let line = line.map_err(Error::from_read)?;
            let Record { path, action } = serde_json::from_str(&line).map_err(|_| unreadable())?;
            if action == "add" {
                names.insert(file_name(&path).to_owned());
            } else {
                names.remove(file_name(&path));
            }
        }
    }
    Ok(Some(names))
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}
