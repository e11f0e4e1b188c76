//! Recreates hard links, for a destination that keeps them (`docs/design/transfers.md#file-attributes`).
//!
//! Of the selected names of a file, the first is copied like any other file. The next pass finds that copy, the
//! *original*, and links the other names to it. The target of a link is thus always a name from the destination's own
//! listing that holds a current copy, and never one that the source supplies. All names of a file are in one shard.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;

use super::queue::{FileJob, JobOutcome};
use super::{Pass, Transfer};
use crate::error::Error;
use crate::store::{Comparison, Entry, LinkOutcome};

/// The files with several names that one pass has come across. Each takes about 300 bytes of memory.
#[derive(Debug, Default)]
pub(super) struct Links {
    /// The value is `None` while the first name is being copied.
    originals: HashMap<[u8; 16], Option<Box<Original>>>,
    /// True if a name waits for the next pass.
    pub(super) has_deferred: bool,
}

/// What the destination's listing says about a current copy.
#[derive(Debug)]
struct Original {
    path: Vec<u8>,
    version: String,
    /// Its link ID, if it has other names already.
    link: Option<String>,
}

impl Transfer<'_> {
    /// Deals with a selected name of a file that has several. Returns `false` if it is to be treated like any other
    /// file.
    pub(super) fn link(&self, pass: &Pass<'_>, links: &mut Links, job: &FileJob) -> Result<bool, Error> {
        let FileJob { source, existing, .. } = job;
        let Some(id) = self.link_id(source) else { return Ok(false) };

        // A new link changes the version of a file, so what is known about it is also kept under its ID.
        let file = Entry::at(id.to_vec());
        let is_current = |existing: &&Entry| {
            self.comparison(job) == Comparison::Same || self.confirmed.contains(&file, &existing.version)
        };

        let original = links.originals.get(&id).and_then(Option::as_deref);
        if original.is_none()
            && let Some(existing) = existing.as_ref().filter(is_current)
        {
            let path = existing.path_bytes().to_vec();
            let original =
                Original { path, version: existing.version.clone(), link: existing.attributes.link.clone() };

            // If an earlier name is being copied, the next pass links this one to it.
            let is_first_name = links.originals.insert(id, Some(Box::new(original))).is_none();
            links.has_deferred |= pass.is_first && !is_first_name;
            self.record_present(pass, source);
            return Ok(true);
        }

        let link = existing.as_ref().and_then(|existing| existing.attributes.link.as_ref());
        if link.is_some() && link == original.and_then(|original| original.link.as_ref()) {
            self.record_present(pass, source);
            return Ok(true);
        }
        if existing.is_some() && !self.options.replace {
            self.report_unlinked(source, "it exists already, and `overwrite` is `never`");
            return Ok(false);
        }
        if let Some(planned) = pass.dry_run {
            planned.add(source, self.share_of(source));
            return Ok(true);
        }

        let Some(Original { path, version, .. }) = original else {
            return Ok(self.defer(pass, links, id, source));
        };
        let original = Entry { version: version.clone(), ..Entry::at(path.clone()) };
        let outcome = match self.endpoints.sink.link(&original, source) {
            Ok(LinkOutcome::Done { version }) => {
                self.confirmed.insert(&file, &version);
                self.counts.done_files.fetch_add(1, Relaxed);
                self.add_progress(source.size);
                Ok(JobOutcome::File)
            }
            Ok(LinkOutcome::Refused { cause }) => {
                self.report_unlinked(source, &cause);
                return Ok(false);
            }
            Err(error) => Err(error),
        };
        pass.work.record(source, outcome).map(|()| true)
    }

    /// Returns `true` if a name of a file that has no copy yet waits for that of an earlier name.
    fn defer(&self, pass: &Pass<'_>, links: &mut Links, id: [u8; 16], source: &Entry) -> bool {
        let is_first_name = links.originals.insert(id, None).is_none();
        if is_first_name {
            return false;
        }

        // The first name may be blocked, or be in a damaged object, while this one can be restored.
        if !pass.is_first {
            self.report_unlinked(source, "the file's first name could not be restored");
            return false;
        }
        links.has_deferred = true;
        true
    }

    /// Returns a value that the names of one file share, if the entry is one and the destination keeps hard links.
    fn link_id(&self, source: &Entry) -> Option<[u8; 16]> {
        let link = source.attributes.link.as_ref()?;
        if !self.endpoints.sink.capabilities().attributes {
            return None;
        }

        // A manifest is untrusted, and could give one ID to entries that cannot be the same file.
        let identity = format!("{link} {} {:?}", source.size, source.kind);
        blake3::hash(identity.as_bytes()).as_bytes().first_chunk().copied()
    }

    fn report_unlinked(&self, source: &Entry, cause: &str) {
        self.report.altered(&source.path, format_args!("its hard link was not restored: {cause}"));
    }
}
