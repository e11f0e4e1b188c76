//! Deletes expired generations, and then the objects that no generation names, by mark and sweep.

use super::generation;
use super::lease::{Lease, Purpose};
use super::parallel::map_in_order;
use super::repository::Repository;
use crate::error::{Error, Kind};
use crate::spec::TransferSpec;

/// Applies retention after the generation `own` has been written. Returns the number of deleted generations.
pub(super) fn apply(
    spec: &TransferSpec,
    repository: &Repository,
    retain: u64,
    own: &str,
) -> Result<u64, Error> {
    let generations = repository.generations()?;
    if generations.iter().all(|generation| generation.name != own) {
        let cause = "a concurrent backup with a later time has already deleted it";
        spec.report.warn(format_args!("generation {own} is not retained: {cause}"));
        return Ok(0);
    }

    let expired = generation::expired(&generations, retain, own);
    repository.delete(expired.iter().copied())?;

    match Lease::hold(repository, Purpose::Sweep, |lease| sweep(spec, repository, lease)) {
        // A concurrent backup has deleted a generation while it was being read. That backup sweeps instead.
        Ok(()) | Err(Error { kind: Kind::NotFound, .. }) => {}
        Err(error @ Error { kind: Kind::Rejected, .. }) => {
            spec.report.warn(format_args!("unreferenced objects were not deleted: {error}"));
        }
        Err(error) => return Err(error),
    }
    Ok(expired.len() as u64)
}

fn sweep(spec: &TransferSpec, repository: &Repository, lease: &Lease) -> Result<(), Error> {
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
