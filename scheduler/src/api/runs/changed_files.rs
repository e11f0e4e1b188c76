//! Names the files that differ between the upload that a run had and the one that its retry uses (`docs/design/jobs.md`).
//!
//! The state machine knows only the digests of the two manifests, so the server that answers the retry reads them.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::State;
use berth_types::blob::BlobKey;
use berth_types::id::RunId;
use berth_types::job_spec::upload::{Manifest, PINS_DIR, UploadedFile};
use berth_types::model::{ChangedInput, Run};
use tonic::Status;

use crate::api::authorize::Authorized;
use crate::api::blobs::read_manifest;

/// Maximum number of files that the warning names. It counts the others.
const NAMED_FILES_MAX: usize = 20;
/// The directory that the Python SDK adds to an upload.
const SDK_DIR: &str = ".berth";

/// Returns a warning if a retry has moved a run to another upload, and keeps results that may depend on it.
/// `before` and `after` are the states around the retry.
pub(super) async fn warning(
    admitted: &Authorized<'_>,
    before: &State,
    after: &State,
    id: RunId,
) -> Option<String> {
    let old_run = before.run(before.run_with_id(id)?);
    let new_run = after.run(after.run_with_id(id)?);
    let kept = kept_despite_files(new_run);
    if kept.is_empty() {
        return None;
    }

    // The run does not record the version of each result, so an earlier retry's files cannot be named again.
    let has_older_results = kept_despite_files(old_run).iter().any(|position| kept.contains(position));
    let caveat =
        if has_older_results { "; some kept results are even older, so more files may matter" } else { "" };

    let old = before.manifest_of(before.spec(old_run.spec));
    let new = after.manifest_of(after.spec(new_run.spec));
    if old == new {
        return None;
    }

    // The retry has taken effect, so a manifest that cannot be read must not fail the request.
    match (read(admitted, old).await, read(admitted, new).await) {
        (Ok(old), Ok(new)) => {
            let changes = describe_changes(&old, &new)?;
            Some(format!("changed since version {}: {changes}{caveat}", old_run.version))
        }
        (Err(error), _) | (_, Err(error)) => {
            Some(format!("cannot list the changed files: {}", error.message()))
        }
    }
}

/// Returns the positions of the steps whose results a run has kept although its files had changed.
fn kept_despite_files(run: &Run) -> BTreeSet<u16> {
    let Some(retries) = &run.retries else { return BTreeSet::new() };
    retries.kept.iter().filter(|kept| kept.input == ChangedInput::Files).map(|kept| kept.position).collect()
}

async fn read(admitted: &Authorized<'_>, key: Option<BlobKey>) -> Result<Manifest, Status> {
    match key {
        Some(key) => read_manifest(admitted, key).await,
        None => Ok(Manifest::default()),
    }
}

/// Lists the files that were added, removed or edited. Those that a client generates are named by their purpose.
fn describe_changes(old: &Manifest, new: &Manifest) -> Option<String> {
    let mut changed: BTreeMap<&str, &UploadedFile> =
        old.files().iter().map(|file| (file.path.as_str(), file)).collect();
    for file in new.files() {
        if changed.insert(&file.path, file) == Some(file) {
            changed.remove(file.path.as_str());
        }
    }

    let mut names: Vec<String> = changed.into_keys().map(describe_file).collect();
    names.dedup();
    if names.is_empty() {
        return None;
    }

    let (named, others) = names.split_at(names.len().min(NAMED_FILES_MAX));
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!("{}{more}", named.join(", ")))
}

fn describe_file(path: &str) -> String {
    match path.split_once('/') {
        Some((PINS_DIR, _)) => "the Python packages".to_owned(),
        Some((SDK_DIR, _)) => "the Python SDK".to_owned(),
        _ => format!("`{path}`"),
    }
}

#[cfg(test)]
mod tests {
    use berth_types::blob::{Blob, Digest};

    use super::*;

    /// Each file is written as `PATH=CONTENT`.
    fn manifest(files: &str) -> Manifest {
        let files = files.split_whitespace().map(|file| {
            let (path, content) = file.split_once('=').unwrap();
            let content = Blob { digest: Digest::of(content.as_bytes()), size: 1 };
            UploadedFile { path: path.to_owned(), executable: false, content }
        });
        Manifest::new(files.collect()).unwrap()
    }

    #[test]
    fn names_exactly_the_files_that_differ() {
        for (old, new, expected) in [
            ("same=1", "same=1", None),
            ("edited=1 gone=1 same=1", "added=1 edited=2 same=1", Some("`added`, `edited`, `gone`")),
            (".berth-pins/a=1 same=1", ".berth-pins/b=1 same=1", Some("the Python packages")),
            (".berth/a=1 .berth/b=1", ".berth/a=2 .berth/b=2", Some("the Python SDK")),
        ] {
            assert_eq!(describe_changes(&manifest(old), &manifest(new)).as_deref(), expected);
        }
    }

    #[test]
    fn counts_the_files_beyond_the_limit() {
        let files: Vec<String> = (10..35).map(|number| format!("{number}=1")).collect();
        let text = describe_changes(&manifest(""), &manifest(&files.join(" "))).unwrap();
        assert!(text.ends_with("`29` and 5 more"), "{text}");
    }
}
