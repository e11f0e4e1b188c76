//! Deletes expired generations, and then the objects that no generation names, by mark and sweep.

use super::expiry::{Decision, Policy};
use super::generation::Generation;
use super::lease::{Lease, Purpose};
use super::parallel::map_in_order;
use super::repository::Repository;
use super::{Backup, series};
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;

/// Applies retention after a backup has written its generation. `released` is the result of deleting the
/// backup's lease. Returns the number of deleted generations.
///
/// Generations that stay longer do not fail an `exact` backup, because its own is as it should be.
pub(super) fn apply(backup: &Backup<'_>, policy: Policy, released: Result<(), Error>) -> Result<u64, Error> {
    let Backup { spec, repository, name: own, .. } = backup;
    let skip = |cause: &Error| spec.report.notice(format_args!("retention was skipped: {cause}"));

    let generations = repository.generations()?;
    let Some(written) = generations.iter().find(|generation| generation.name == *own) else {
        let cause = "a concurrent backup with a later time has already deleted it";
        spec.report.notice_unless_exact(format_args!("generation {own} is not retained: {cause}"))?;
        return Ok(0);
    };
    if written.is_damaged {
        return Err(Error::new(Kind::Rejected, "its manifest is damaged in the store; run the backup again"));
    }

    if written.trailer.trial {
        spec.report.notice(format_args!(
            "generation {own} is a trial's, so nothing expires, and `restore: latest` passes over it"
        ));
        return Ok(0);
    }

    let owned = backup.own_among(&generations);
    let decision = backup.decide(&owned, policy);
    report(spec, repository, &generations, &decision);

    if let Err(cause) = series::ensure_owns(&written.trailer, &generations, repository.location()) {
        skip(&cause);
        return Ok(0);
    }

    // A rule that makes young files immutable keeps the lease, but lets the oldest manifests go.
    let mut deleted = 0;
    let mut refusal = released.err();
    for generation in decision.expired {
        match repository.delete([generation]) {
            Err(cause) if is_refusal(&cause) => {
                refusal = Some(cause);
                break;
            }
            result => result?,
        }
        deleted += 1;
        refusal = None;
    }

    match refusal {
        // A process that cannot delete must not take a sweep's lease, which could stay and delay other backups.
        Some(cause) if deleted == 0 => {
            skip(&cause);
            return Ok(0);
        }
        Some(cause) => spec.report.notice(format_args!("some expired generations were not deleted: {cause}")),
        None => {}
    }

    if generations.iter().any(|generation| generation.is_damaged) {
        return Ok(deleted);
    }

    let is_first = generations.len() == 1;
    match Lease::hold(repository, Purpose::Sweep, |lease| sweep(spec, repository, lease, is_first)) {
        // A concurrent backup has deleted a generation while it was being read. That backup sweeps instead.
        Ok(_) | Err(Error { kind: Kind::NotFound, .. }) => {}
        Err(error) if is_refusal(&error) => {
            spec.report.notice(format_args!("unreferenced objects were not deleted: {error}"));
        }
        Err(error) => return Err(error),
    }
    Ok(deleted)
}

/// Reports the generations that stay although the policy alone would not keep them.
pub(super) fn report(
    spec: &TransferSpec,
    repository: &Repository,
    generations: &[Generation],
    decision: &Decision<'_>,
) {
    for Generation { name, file, .. } in generations.iter().filter(|generation| generation.is_damaged) {
        spec.report.notice(format_args!(
            "the manifest of generation {name} is damaged, so no objects are deleted while it remains; put \
             back an intact copy, or delete {}generations/{}",
            repository.location(),
            file.path
        ));
    }

    for (Generation { name, .. }, remaining) in &decision.pinned {
        spec.report.notice(format_args!(
            "generation {name} is the last with an earlier source or wider filters; it expires after {remaining}"
        ));
    }
}

/// Returns `true` for the errors with which stores refuse a deletion: for lack of permission, or because of a
/// rule that makes objects immutable.
pub(super) fn is_refusal(error: &Error) -> bool {
    matches!(error.kind, Kind::AccessDenied | Kind::Conflict | Kind::Rejected)
}

/// Deletes the objects that no generation names. `is_first` says that the location had no manifest before this backup.
fn sweep(spec: &TransferSpec, repository: &Repository, lease: &Lease, is_first: bool) -> Result<(), Error> {
    // The other backup sweeps when it has finished.
    if lease.has_other_holder(Purpose::Backup)? {
        return Ok(());
    }

    // Mark the objects that any remaining generation names.
    let pieces = repository.pieces()?;
    let mut is_referenced = vec![false; pieces.count()];
    for generation in repository.generations()? {
        for record in repository.manifest(&generation)?.records() {
            for index in record?.objects().filter_map(|digest| pieces.index_of(digest)) {
                is_referenced[index] = true;
            }
        }
    }

    // These may be the objects of manifests that someone has moved aside, or has yet to copy here.
    if is_first && is_referenced.contains(&false) {
        spec.report.notice(format_args!(
            "{} has objects of earlier backups, but none of their manifests; put those back if they exist, because \
             the next backup deletes the objects",
            repository.location()
        ));
        return Ok(());
    }

    // If the lease has lapsed, another backup may have started to use unmarked objects.
    lease.ensure_unbroken()?;
    let unreferenced = (0..pieces.count()).filter(|index| !is_referenced[*index]).map(Ok);
    let remove = |index| {
        lease.ensure_fresh()?;
        pieces.remove(index)
    };
    map_in_order(spec.options.concurrency, unreferenced, remove, Ok)?;
    repository.remove_partial_files(|| lease.ensure_fresh())
}
