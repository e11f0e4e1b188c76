//! Invariants for the sessions and keys of services.

use std::collections::BTreeMap;

use berth_types::id::JobHandle;
use berth_types::kv::SPACE_BYTES_MAX;
use berth_types::model::AttemptState;
use berth_types::reason::EndReason;

use crate::services::kv::{entry_bytes, session_bytes};
use crate::store::{Check, ensure};
use crate::{State, runs};

pub(super) fn key_spaces_match_their_records(state: &State) -> Check {
    let tables = &state.tables;
    let keys = tables.kv().iter().map(|((job, key), entry)| (*job, entry_bytes(key, entry)));
    let sessions =
        tables.sessions().iter().map(|((job, _), session)| (*job, session_bytes(&session.options)));

    // Every key space starts at zero, so that those without records are checked too.
    let mut totals: BTreeMap<JobHandle, u64> = tables.key_spaces().iter().map(|(job, _)| (*job, 0)).collect();
    for (job, bytes) in keys.chain(sessions) {
        *totals.entry(job).or_default() += bytes;
    }

    for (key, volume) in tables.volumes().iter() {
        let exists = volume.owner.is_none_or(|job| state.service(job).is_some() || totals.contains_key(&job));
        ensure("a volume's owner is a service, or has left keys", exists, || format!("{key:?}"))?;
    }

    totals.into_iter().try_for_each(|(job, bytes)| {
        let space = tables.key_space(job);
        let has_volumes = || runs::volume_owners(state, state.job(job).tenant).any(|(_, owner)| owner == job);
        let is_in_use = state.service(job).is_some() || has_volumes();
        let matches = is_in_use && space.bytes == bytes && bytes <= SPACE_BYTES_MAX;
        ensure("key spaces match their records", matches, || format!("{job:?} {space:?} {bytes}"))
    })
}

pub(super) fn locks_have_sessions(state: &State) -> Check {
    state.tables.kv().iter().try_for_each(|((job, key), entry)| {
        let exists = entry.session.is_none_or(|id| state.tables.sessions().get(&(*job, id)).is_some());
        ensure("locks have sessions", exists, || format!("{job:?} {key} {:?}", entry.session))
    })
}

pub(super) fn sessions_outlive_only_abandoned_attempts(state: &State) -> Check {
    state.tables.sessions().iter().try_for_each(|(key, session)| {
        let may_run = state.tables.attempts().get(session.attempt).is_none_or(|attempt| {
            attempt.is_live()
                || matches!(attempt.state, AttemptState::Ended { reason: EndReason::NodeLost, .. })
        });
        ensure("sessions outlive only abandoned attempts", may_run, || format!("{key:?} {session:?}"))
    })
}
