//! The decisions that every object store makes as a destination: what to store, when a copy is current, and
//! what to do with credentials or services that allow less than usual.
//!
//! Every copy has a metadata entry called its origin, of the form `FINGERPRINT-DIGEST`. The fingerprint is a
//! hash of the source's size and version, and the digest covers properties such as tags. A later transfer
//! computes the origin that it would write, and skips the object if the stored one is equal.
//!
//! What a service accepts is learned by trying. If it refuses tags or a storage tier, the write is repeated
//! without them, and what was left out is reported to the user as a loss.

use std::collections::HashSet;
use std::fmt::Display;
use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{PoisonError, RwLock};

use super::properties::{PropertyRules, Refused, Stored, TagRefusal};
use super::{HeaderList, Protocol};
use crate::error::{Error, Origin};
use crate::http::{Class, ErrorResponse, Response};
use crate::store::{Comparison, Entries, Entry, Loss};
use crate::task::progress;

/// Maximum size of `Destination::incomplete`, which then takes about 20 MiB. Further incomplete copies are
/// treated as out of date and copied again, because their losses could not be reported otherwise.
const MAX_INCOMPLETE: usize = 1_800_000;

/// Why a copy with the current content is kept although its properties differ from its source's.
#[derive(Clone, Copy, Hash)]
enum Gap {
    /// It was made while the service had no tags.
    Untagged,
    /// The source cannot be read to copy it again.
    Archived,
}

/// What one transfer has learned about its destination, shared by all worker threads.
#[derive(Debug)]
pub(in crate::store) struct Destination {
    rules: &'static PropertyRules,
    refused: RwLock<Refused>,
    /// Hashes of the fingerprints of sources whose copies are incomplete, each with its [`Gap`].
    incomplete: RwLock<HashSet<u64>>,
    /// The credentials cannot list or read, so every write is unconditional.
    is_write_only: AtomicBool,
    /// The service has refused a server-side copy, so it is not asked again.
    refuses_copies: AtomicBool,
    /// The log already says that single objects are not copied on the server side.
    has_noted_fallback: AtomicBool,
}

impl Destination {
    pub(in crate::store) fn new(rules: &'static PropertyRules) -> Destination {
        Destination {
            rules,
            refused: RwLock::default(),
            incomplete: RwLock::default(),
            is_write_only: AtomicBool::new(false),
            refuses_copies: AtomicBool::new(false),
            has_noted_fallback: AtomicBool::new(false),
        }
    }

    /// Passes a listing through, and notes whether it is forbidden. The engine decides whether to continue.
    pub(in crate::store) fn entries<'a>(&'a self, entries: Entries<'a>) -> Entries<'a> {
        Box::new(entries.map(|entry| match entry {
            Err(error @ Error { origin: Origin::Http { status: 403 }, .. }) => {
                self.is_write_only.store(true, Relaxed);
                let remedy = "credentials that can only write require `verify: none` (`--no-verify`)";
                Err(Error { message: format!("{error}; {remedy}"), ..error })
            }
            entry => entry,
        }))
    }

    pub(in crate::store) fn is_write_only(&self) -> bool {
        self.is_write_only.load(Relaxed)
    }

    /// Returns the header that prevents a write from overwriting a concurrent change.
    pub(in crate::store) fn precondition(&self, existing: Option<&Entry>) -> HeaderList {
        match existing {
            Some(existing) => vec![("if-match".to_owned(), existing.version.clone())],
            None if self.is_write_only() => Vec::new(),
            None => vec![("if-none-match".to_owned(), "*".to_owned())],
        }
    }

    pub(in crate::store) fn stored(&self, source: &Entry) -> Stored {
        self.rules.translate(source, &self.refused.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Compares the origin that an object records with the current content and properties of its source.
    pub(in crate::store) fn compare(&self, origin: &str, source: &Entry) -> Comparison {
        if !origin.starts_with(&source.fingerprint()) {
            return Comparison::Different;
        }
        if source.properties.is_partial {
            return Comparison::Unknown;
        }
        if origin == self.stored(source).origin {
            return Comparison::Same;
        }

        // The content is current, but the properties differ. Keep the copy in two cases: it lacks only the
        // tags that the service did not support at the time, or its source is archived and cannot be read.
        // The service may support tags by now, so `self.refused` is not updated.
        let without_tags = Refused { tags: Some(TagRefusal::Unsupported), ..Refused::default() };
        let gap = if origin == self.rules.translate(source, &without_tags).origin {
            Gap::Untagged
        } else if source.properties.is_archived() {
            Gap::Archived
        } else {
            return Comparison::Different;
        };

        // Remember the gap so that `losses` can report it. If the set is full, the result is `Different`.
        let mut incomplete = self.incomplete.write().unwrap_or_else(PoisonError::into_inner);
        let hash = incomplete.hasher().hash_one((source.fingerprint(), gap));
        if incomplete.len() < MAX_INCOMPLETE {
            incomplete.insert(hash);
        }
        Comparison::from(incomplete.contains(&hash))
    }

    /// Returns what the copy of `source` lacks, whether this run writes it or has found it to be current.
    pub(in crate::store) fn losses(&self, source: &Entry) -> Vec<Loss> {
        let mut refused = self.refused.read().unwrap_or_else(PoisonError::into_inner).clone();
        let incomplete = self.incomplete.read().unwrap_or_else(PoisonError::into_inner);
        let has = |gap: Gap| incomplete.contains(&incomplete.hasher().hash_one((source.fingerprint(), gap)));
        if has(Gap::Untagged) {
            refused.tags = Some(TagRefusal::Unsupported);
        }

        let mut losses = self.rules.translate(source, &refused).losses;
        if has(Gap::Archived) {
            losses.push(Loss::Other("latest tags or metadata (the source is archived)".to_owned()));
        }
        losses
    }

    /// Sends a request that creates an object with the properties of `source`. If it fails because of tags or
    /// a tier and succeeds without them, they are omitted from then on and appear in [`Stored::losses`].
    pub(in crate::store) fn write<P: Protocol>(
        &self,
        source: &Entry,
        send: impl Fn(&Stored) -> Result<Response, Error>,
    ) -> Result<Response, Error> {
        let mut refused = self.refused.read().unwrap_or_else(PoisonError::into_inner).clone();
        let mut is_reduced = false;

        loop {
            let stored = self.rules.translate(source, &refused);
            let response = send(&stored)?;
            if response.is_success() {
                if is_reduced {
                    self.remember(refused);
                }
                return Ok(response);
            }

            // Find the property that may have caused the failure, and try again without it.
            let code = P::error_code(&response);
            let blames_tier =
                code.contains("Tier") || matches!(&*code, "InvalidStorageClass" | "InvalidHeaderValue");
            let has_tags = !stored.properties.tags.is_empty();
            let is_unsupported = ErrorResponse::of(&response).class == Class::Unsupported;
            match stored.properties.tier {
                Some(tier) if blames_tier => refused.tiers.extend([tier]),
                _ if has_tags && is_unsupported => refused.tags = Some(TagRefusal::Unsupported),
                _ if has_tags && response.status == 403 => refused.tags = Some(TagRefusal::Forbidden),
                _ => return Ok(response),
            }
            is_reduced = true;
        }
    }

    /// Records what the service has refused, so that later writes leave it out from the start.
    fn remember(&self, refused: Refused) {
        let mut known = self.refused.write().unwrap_or_else(PoisonError::into_inner);
        known.tags = known.tags.or(refused.tags);
        known.tiers.extend(refused.tiers);
    }

    /// Omits a tier from now on, so that it appears in [`Stored::losses`].
    pub(in crate::store) fn refuse_tier(&self, tier: &str) {
        self.refused.write().unwrap_or_else(PoisonError::into_inner).tiers.insert(tier.to_owned());
    }

    pub(in crate::store) fn accepts_copies(&self) -> bool {
        !self.refuses_copies.load(Relaxed)
    }

    /// Ends server-side copies, and logs why. The copy is as exact either way, so this is not in the report.
    pub(in crate::store) fn stop_copies(&self, reason: impl Display) {
        if !self.refuses_copies.swap(true, Relaxed) {
            progress::warn(&format!("all remaining data passes through this node: {reason}"));
        }
    }

    /// Logs why one object is not copied on the server side, if it is the first.
    pub(in crate::store) fn note_fallback(&self, reason: impl Display) {
        if !self.has_noted_fallback.swap(true, Relaxed) {
            progress::warn(&format!("some data passes through this node: {reason}"));
        }
    }
}
