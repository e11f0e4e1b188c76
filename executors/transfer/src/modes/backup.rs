//! Backups in generations. A generation is a manifest over shared, content-addressed objects (`docs/design/transfers.md`).
//!
//! ```text
//! LOCATION/generations/2026-01-31T03-00-00Z-5f0c2a91d3e7.*   a manifest, written last
//! LOCATION/objects/9f/9f86d081...                            a piece of a large file, or a bundle of small ones
//! LOCATION/leases/                                           the backups that are running
//! ```
//! An interrupted backup leaves only objects, which the next attempt does not upload again.
//!
//! `run` makes a backup in four steps:
//!
//! 1. Check that the location belongs to this backup's *series*. List the source, and take a *lease*, which keeps
//!    other backups from deleting objects meanwhile.
//! 2. *Capture* the files: upload the pieces that the location lacks, and build the manifest. Files that are
//!    unchanged since the previous generation need not be read.
//! 3. Verify the objects, and publish the manifest. Its last line, the *trailer*, describes the generation.
//! 4. Apply retention: delete old manifests, and *sweep* the objects that no remaining manifest names.

use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use berth_transfer_spec::provenance;
use jiff::Timestamp;

use crate::copy::{Plan, Summary, Verification};
use crate::error::{Error, Kind, Rejections};
use crate::spec::options::{Options, Verify};
use crate::spec::{TransferSpec, location};
use crate::store::Source;
use crate::task;
use crate::task::progress::Counts;
use capture::{Capture, Tally};
use expiry::{Decision, Ordinals, Policy};
use format1::Origin;
pub use generation::Generation;
use generation::Selector;
use lease::{Held, Lease, Purpose};
pub(crate) use listing::files_of_generation;
use listing::{Cursor, Selection};
pub use manifest::Trailer;
use manifest::{Manifest, SourceDirectory, Writer};
pub use ownership::Families;
use pieces::MAX_OBJECT_SIZE;
use repository::Repository;
pub use restore::Snapshot;
use series::Scope;
use verify::Depth;

mod bookmark;
mod capture;
mod chunker;
mod envelope;
mod extents;
mod expiry;
mod format1;
mod generation;
mod keys;
mod lease;
mod listing;
mod losses;
mod manifest;
mod owners;
mod ownership;
mod packer;
mod parallel;
mod pieces;
mod repository;
mod restore;
mod retention;
mod series;
mod variables;
mod verify;

/// Maximum number of files that a dry run names.
const MAX_PLANNED: u64 = 100;

/// Writes a generation, and then applies retention, which keeps at least the newest `retain`.
///
/// # Errors
/// Returns [`Kind::Rejected`] if an entry was unreadable; the generation is then kept, marked incomplete. An
/// error before the manifest is written leaves all generations as they were.
pub(crate) fn run(spec: &TransferSpec, retain: u64, counts: &Counts) -> Result<Summary, Error> {
    let mut backup = Backup::new(spec)?;
    let selection = listing::select(spec, &*backup.source, counts)?;
    backup.trailer.is_closed = backup.repository.create(spec, backup.was_closed)?;
    backup.repository.guard_against_format_1()?;
    if !backup.repository.is_encrypted() {
        // This is not in the report, where it would fail an `exact` backup.
        task::progress::warn("this backup is not encrypted; see `berth transfer keygen --help`");
    }

    let Held { value: (manifest, tally), released } =
        Lease::hold(&backup.repository, Purpose::Backup, |lease| {
            lease.wait_for_sweeps()?;
            let (manifest, tally) = backup.store(selection, counts)?;
            spec.report.ensure_exact()?;
            backup.publish(&manifest, lease)?;
            Ok((manifest, tally))
        })?;

    let policy = Policy::new(retain, &spec.options);
    let deleted = retention::apply(&backup, policy, released).map_err(|error| {
        Error::new(
            error.kind,
            format!("generation {} was written, but retention failed: {error}", backup.name),
        )
    })?;

    if !manifest.trailer.complete {
        let subject = format!(
            "generation {} is incomplete; grant access to these entries or exclude them",
            backup.name
        );
        return Err(rejection(&subject, &tally.unreadable));
    }

    let is_verified = spec.options.verify == Verify::ReadBack;
    Ok(Summary {
        files: manifest.trailer.files,
        bytes: manifest.trailer.bytes,
        copied: tally.copied,
        deleted,
        is_verified,
        data_version: is_verified.then(|| manifest.trailer.sha256.to_string()),
        generation: Some(backup.name),
        ..Summary::default()
    })
}

/// Reports which files [`run`] would read, and which generations it would delete.
pub(crate) fn plan(spec: &TransferSpec, retain: u64) -> Result<Plan, Error> {
    let backup = Backup::new(spec)?;
    let generations = backup.repository.generations()?;
    let previous = backup.previous(&generations)?;
    let pieces = backup.repository.pieces()?;

    // Add the generation that a real run would write, to see which ones it would displace.
    let generations = backup.add_to(generations);
    let own = backup.own_among(&generations);
    let decision = backup.decide(&own, Policy::new(retain, &spec.options));
    retention::report(spec, &backup.repository, &generations, &decision);
    let expired = decision.expired;
    let lines = expired.iter().map(|generation| format!("delete  generation {}", generation.name)).collect();
    let surplus = expired.len() as u64;
    let mut plan = Plan { files: 0, missing: 0, bytes: 0, surplus, rejection: None, lines, rate: None };

    let mut cursor = Cursor::new(previous.as_ref());
    for entry in listing::select(spec, &*backup.source, &Counts::default())? {
        let entry = entry?;
        capture::report_omission(&spec.report, &entry);
        if !listing::is_counted(&entry) {
            continue;
        }

        plan.files += 1;
        if cursor.seek(&entry)?.is_some_and(|earlier| capture::is_unchanged(&entry, &earlier, &pieces)) {
            continue;
        }

        plan.missing += 1;
        plan.bytes += entry.size;
        if plan.missing <= MAX_PLANNED {
            plan.lines.push(format!("copy    {}", entry.path));
        }
    }

    if plan.missing > MAX_PLANNED {
        plan.lines.push(format!("copy    {} more", plan.missing - MAX_PLANNED));
    }
    Ok(plan)
}

/// Reads all objects of a generation, and compares it with the source unless the spec has a data version.
pub(crate) fn verify(spec: &TransferSpec) -> Result<Verification, Error> {
    let repository = Repository::open(spec, &spec.to)?;
    let generations = repository.generations_to_read(&Selector::Latest, &spec.report)?;
    let manifest = repository.manifest(verify::select(spec, &generations)?)?;
    let verification = check_objects(spec, &repository, &manifest)?;
    if spec.options.data_version.is_some() {
        return Ok(verification);
    }

    let source = location::source(spec)?;
    let selection = listing::select(spec, &*source, &Counts::default())?;
    let differences = verify::compare_source(spec, &*source, selection, &manifest, repository.keys())?;
    if !differences.is_empty() {
        let subject = format!("generation {} is intact, but the source differs from it", manifest.name);
        return Err(rejection(&subject, &differences));
    }
    Ok(verification)
}

/// Reads all objects of the generation of `spec.from` that `restore` selects, or else of the latest.
pub(crate) fn check(spec: &TransferSpec) -> Result<Verification, Error> {
    let selector = Selector::parse(spec.options.restore.as_deref().unwrap_or("latest"))?;
    let repository = Repository::open(spec, &spec.from)?;
    let generations = repository.generations_to_read(&selector, &spec.report)?;
    let generation = selector.select(&generations, spec, &spec.from)?;
    task::progress::warn(&format!("checking generation {}", generation.name));

    let manifest = repository.manifest(generation)?;
    if !manifest.trailer.complete {
        spec.report.notice_unless_exact(format_args!("generation {} is incomplete", manifest.name))?;
    }
    check_objects(spec, &repository, &manifest)
}

fn check_objects(
    spec: &TransferSpec,
    repository: &Repository,
    manifest: &Manifest,
) -> Result<Verification, Error> {
    let faults = verify::check_objects(spec, manifest, &repository.pieces()?, Depth::Content)?;
    if !faults.files.is_empty() {
        let remedy = "a backup with `verify: read_back` stores these objects again";
        return Err(rejection(&format!("generation {} is damaged; {remedy}", manifest.name), &faults.files));
    }
    Ok(Verification::of(manifest.trailer.files, manifest.trailer.bytes))
}

/// Lists the generations in `spec.from`, from the oldest to the newest.
pub(crate) fn generations(spec: &TransferSpec) -> Result<Vec<Generation>, Error> {
    let generations =
        Repository::open(spec, &spec.from)?.generations_to_read(&Selector::Latest, &spec.report)?;
    if generations.is_empty() && !spec.options.allow_empty {
        let message =
            format!("cannot list the generations in {}: it has none; check the location", spec.from);
        return Err(Error::new(Kind::NotFound, message));
    }

    for generation in generations.iter().filter(|generation| generation.is_damaged) {
        spec.report
            .notice_unless_exact(format_args!("the manifest of generation {} is damaged", generation.name))?;
    }
    Ok(generations)
}

/// Fails unless the key of a backup is valid and is that of its location.
pub(crate) fn check_key(spec: &TransferSpec) -> Result<(), Error> {
    Repository::open(spec, &spec.to)?.check_key()
}

/// Returns `true` if a value of `restore` selects the same generation whatever backups finish meanwhile.
pub(crate) fn is_generation_name(selector: &str) -> bool {
    generation::time_of(selector).is_some()
}

/// One attempt to write a generation.
struct Backup<'a> {
    spec: &'a TransferSpec,
    source: Box<dyn Source>,
    repository: Repository,
    started: Timestamp,
    name: String,
    /// The trailer without its totals.
    trailer: Trailer,
    /// Identifies the generations of format 1 that this backup continues.
    origin: Origin,
    /// An earlier backup has closed the location's directories.
    was_closed: bool,
}

impl<'a> Backup<'a> {
    fn new(spec: &'a TransferSpec) -> Result<Backup<'a>, Error> {
        let source = location::source(spec)?;
        let repository = Repository::open(spec, &spec.to)?;

        // The generations are listed before the clock is read, so that none of them can have started after this one.
        let earlier = repository.generations()?;
        let last = earlier.iter().filter(|it| !it.is_damaged).map(|it| it.trailer.sequence).max();
        let started = Timestamp::now();
        let id = random_id();

        // A source that names a date in the future cannot hold that day's data yet.
        let source_date = date_in(provenance::DATA_DATE).filter(|date| *date <= started);
        let time = source_date.unwrap_or(started);

        let mut trailer = Trailer {
            time_ms: time.as_second() * 1000,
            is_dated_by_source: source_date.is_some(),
            run_date_ms: logical_date().map(Timestamp::as_millisecond),
            started_ns: started.as_nanosecond().try_into().unwrap_or(i64::MAX),
            sequence: last.unwrap_or(0).saturating_add(1),
            // A backup that was started from a shell is a run of its own.
            run: short_hash(&task::run_key().unwrap_or_else(|| id.clone())),
            tenant: series::tenant(),
            trial: series::is_trial(spec),
            variables: series::variables(spec),
            job_variables: series::job_variables(spec),
            root: source.private_root()?,
            directory: source.root()?.map(|root| SourceDirectory::of(&spec.report, root)),
            complete: true,
            ..ownership::claim(spec, series::name(spec)?, &earlier)
        };
        series::ensure_owns(&trailer, &earlier, repository.location())?;

        let own: Vec<Generation> = earlier.iter().filter(|it| trailer.owns(it)).cloned().collect();
        trailer.scope = Scope::new(spec, &*source, &own)?;
        if let Some(root) = &mut trailer.root {
            owners::forget_temporary(&mut root.owner);
        }

        let origin = Origin::of(spec, &*source)?;
        let name = generation::name(time, &id);
        let was_closed = earlier.iter().any(|it| it.trailer.is_closed);
        let mut backup = Backup { spec, source, repository, started, name, trailer, origin, was_closed };
        backup.trailer.ordinals = backup.ordinals(earlier);
        Ok(backup)
    }

    /// Adds the generation that this backup will write to a sorted list.
    fn add_to(&self, mut generations: Vec<Generation>) -> Vec<Generation> {
        let trailer = self.trailer.clone();
        generations.push(Generation { name: self.name.clone(), trailer, ..Generation::default() });
        generation::sort(&mut generations);
        generations
    }

    fn owns(&self, generation: &Generation) -> bool {
        generation.name == self.name || self.trailer.owns(generation)
    }

    /// Returns the ordinals that this backup's generation has after the `existing` ones.
    fn ordinals(&self, mut existing: Vec<Generation>) -> Ordinals {
        existing.retain(|it| self.owns(it));
        Ordinals::of(&self.name, &self.add_to(existing))
    }

    /// Returns the generations to which this backup's retention applies, and reports the others.
    fn own_among(&self, generations: &[Generation]) -> Vec<Generation> {
        let of_source = self.origin.adopt(generations, &self.trailer.scope, &self.spec.report);
        let (own, others): (Vec<_>, Vec<_>) = of_source.into_iter().partition(|it| self.owns(it));
        ownership::report_others(&self.trailer, &others, &self.spec.report);
        own
    }

    /// Decides which of its `own` generations this backup expires. A trial expires none.
    fn decide<'b>(&self, own: &'b [Generation], policy: Policy) -> Decision<'b> {
        if self.trailer.trial { Decision::default() } else { expiry::decide(own, policy, &self.name) }
    }

    /// Downloads the manifest that was last written for this source. Without one, all files are read.
    fn previous(&self, generations: &[Generation]) -> Result<Option<Manifest>, Error> {
        let has_source = |other: &Trailer| {
            other.scope.source == self.trailer.scope.source && self.trailer.may_share_cluster_with(other)
        };
        let own = generations.iter().filter(|it| !it.is_damaged && has_source(&it.trailer));
        let Some(last) = own.max_by_key(|it| (it.trailer.sequence, it.trailer.started_ns)) else {
            return Ok(None);
        };

        match self.repository.manifest(last) {
            Err(Error { kind: Kind::Rejected | Kind::NotFound, .. }) => Ok(None),
            manifest => manifest.map(Some),
        }
    }

    /// Stores and verifies the pieces of the selected files, and returns their manifest.
    fn store(&self, selection: Selection, counts: &Counts) -> Result<(Manifest, Tally), Error> {
        let generations = self.repository.generations()?;
        let (manifest, tally) = self.capture(selection, self.previous(&generations)?.as_ref(), counts)?;
        let faults = self.remove_faulty_objects(&manifest)?;
        if faults.is_empty() {
            return Ok((manifest, tally));
        }

        // A second capture stores only the pieces that are now missing.
        let counts = Counts::default();
        let selection = listing::select(self.spec, &*self.source, &counts)?;
        let (manifest, repair) = self.capture(selection, Some(&manifest), &counts)?;
        let remaining = self.remove_faulty_objects(&manifest)?;
        if !remaining.is_empty() {
            return Err(rejection(
                "cannot write a generation, because the store loses or damages objects",
                &remaining,
            ));
        }

        let count = faults.count();
        let examples = faults.examples();
        let repaired = format!("missing or damaged objects were stored again ({count}): {examples}");
        self.spec.report.notice_unless_exact(repaired)?;
        let copied = manifest.trailer.files.min(tally.copied + repair.copied);
        Ok((manifest, Tally { copied, ..repair }))
    }

    fn capture(
        &self,
        selection: Selection,
        previous: Option<&Manifest>,
        counts: &Counts,
    ) -> Result<(Manifest, Tally), Error> {
        let mut pieces = self.repository.pieces()?;
        if let Some(previous) = previous {
            pieces.count_uses(previous)?;
        }

        let mut writer = Writer::new(self.trailer.clone())?;
        let capture = Capture::new(self.spec, &*self.source, &pieces, counts, self.started);
        let tally = capture.run(selection, previous, &mut writer)?;
        pieces.sync()?;

        // The backups that have finished meanwhile must not count toward this generation's age.
        writer.set_ordinals(self.ordinals(self.repository.generations()?));
        let manifest = writer.finish(&self.name)?;

        // The source may have been unmounted or emptied after it was listed.
        if manifest.trailer.files == 0 && manifest.trailer.complete {
            listing::accept_empty(self.spec)?;
        }
        Ok((manifest, tally))
    }

    /// Verifies the objects of a manifest, and deletes the damaged ones so that they are stored again.
    fn remove_faulty_objects(&self, manifest: &Manifest) -> Result<Rejections, Error> {
        let depth = match self.spec.options.verify {
            Verify::None => return Ok(Rejections::default()),
            Verify::Listed => Depth::Listing,
            Verify::ReadBack => Depth::Content,
        };

        let pieces = self.repository.pieces()?;
        let faults = verify::check_objects(self.spec, manifest, &pieces, depth)?;
        faults.damaged.into_iter().try_for_each(|index| pieces.remove(index))?;
        Ok(faults.files)
    }

    /// Writes the manifest, which makes the generation visible.
    ///
    /// Until then, only the lease protects the generation's objects from a sweep, and nothing shows a backup of
    /// another series, or with another key, that the location is taken. So all this is checked before and after
    /// the write, and the manifest is deleted again if the second check finds a fault. Of two first backups that
    /// race, at least one sees the other.
    fn publish(&self, manifest: &Manifest, lease: &Lease) -> Result<(), Error> {
        let check = || {
            lease.ensure_unbroken()?;
            series::ensure_owns(&self.trailer, &self.repository.generations()?, self.repository.location())
        };

        check()?;
        self.repository.publish(manifest)?;
        let was_protected = lease.ensure_fresh().is_ok();
        let Err(error) = check() else { return Ok(()) };

        // A failed request proves nothing, and another backup may already have counted this generation.
        let is_refuted = error.kind == Kind::Invalid || error == lease::lost();
        if was_protected && !is_refuted {
            let message = format!("generation {} was written, but cannot be confirmed: {error}", self.name);
            return Err(Error { message, ..error });
        }

        match self.repository.withdraw(&self.name) {
            Ok(()) => Err(error),
            Err(cause) => {
                let remedy = format!("delete the manifest of generation {}, which is still there", self.name);
                Err(Error { message: format!("{error}; {remedy} ({cause})"), ..error })
            }
        }
    }
}

/// Returns the logical date of the run, unless the transfer was started from a shell.
fn logical_date() -> Option<Timestamp> {
    date_in("BERTH_LOGICAL_DATE")
}

fn date_in(variable: &str) -> Option<Timestamp> {
    std::env::var(variable).ok()?.parse().ok()
}

fn rejection(subject: &str, entries: &Rejections) -> Error {
    Error::new(Kind::Rejected, format!("{subject} ({} in all):\n  {}", entries.count(), entries.examples()))
}

/// Returns the number of threads that each hold a piece. Most of the memory is left for listings.
fn workers(options: &Options) -> usize {
    let pieces_in_memory = usize::try_from(options.memory / 3 / MAX_OBJECT_SIZE).unwrap_or(usize::MAX);
    options.concurrency.min(pieces_in_memory).max(1)
}

fn as_directory(location: &str) -> String {
    if location.ends_with('/') { location.to_owned() } else { format!("{location}/") }
}

/// Returns the path of a location on a disk. That of any other location does not exist.
fn local_path(location: &str) -> &Path {
    Path::new(location.strip_prefix("file://").unwrap_or(location))
}

/// Returns 12 random hexadecimal digits.
fn random_id() -> String {
    format!("{:012x}", RandomState::new().hash_one(std::process::id()) >> 16)
}

/// Returns 16 hexadecimal digits that identify `text` without revealing it.
fn short_hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..16].to_owned()
}
