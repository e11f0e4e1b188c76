//! Poison entries: log entries that crash `apply`, and that an operator has the members skip (`docs/design/replication.md`).
//!
//! Whoever sent the entry will send it again: a client retries, an agent resends its reports, and the leader repeats
//! its decision. A skipped entry therefore leaves a record that rejects such repetitions for a while.

mod kinds;

use berth_types::command::reply::{Applied, Rejection, Reply};
use berth_types::command::{Command, Envelope, Origin, Submit};
use berth_types::encoding::hash;
use berth_types::id::EntryId;
use berth_types::model::SkippedEntry;
use berth_types::time::Millis;

use super::tables;
use crate::State;
use crate::store::Change;

/// How long a client's request is rejected. This outlasts any automatic retries.
const CLIENT_HOLD: Millis = Millis::from_secs(24 * 3600);
/// How long a kind of command from the leader or from one agent is rejected. The cluster needs these commands, so this
/// only gives an operator time to remove the cause.
const INTERNAL_HOLD: Millis = Millis::from_secs(600);

/// Records a log entry as skipped, instead of applying it. Its idempotency key stays unused.
pub fn skip(state: &mut State, entry: EntryId, envelope: &Envelope) -> Applied {
    let hold = match envelope.origin {
        Origin::Client | Origin::Operator => CLIENT_HOLD,
        Origin::Leader | Origin::Agent => INTERNAL_HOLD,
    };
    let skipped =
        SkippedEntry { fingerprint: fingerprint(envelope), request: envelope.request, hold, confirmed: None };
    tables::skipped_entries::insert(state, entry.index, skipped);
    Applied { reply: Reply::Rejected(rejection(entry.index, &skipped)), events: Vec::new(), at: state.time() }
}

/// Checks that a command does not repeat a skipped entry.
///
/// # Errors
/// Returns a rejection that names the entry.
pub fn check(state: &State, envelope: &Envelope) -> Result<(), Rejection> {
    let now = state.time().max(envelope.time - state.tables.header.clock.rewound);
    let is_repeated = |skipped: &SkippedEntry| {
        (skipped.request.is_some() && skipped.request == envelope.request)
            || skipped.fingerprint == fingerprint(envelope)
    };
    let mut entries = state.tables.skipped_entries().iter();
    match entries.find(|(_, skipped)| skipped.is_held(now) && is_repeated(skipped)) {
        Some((index, skipped)) => Err(rejection(*index, skipped)),
        None => Ok(()),
    }
}

fn rejection(index: u64, skipped: &SkippedEntry) -> Rejection {
    Rejection::Invalid(format!(
        "cannot apply the request: the same request crashed the servers, and an operator skipped it (log entry \
         {index}); it is rejected for {}, so change it or ask an operator",
        skipped.hold
    ))
}

fn fingerprint(envelope: &Envelope) -> u128 {
    match (envelope.origin, &envelope.command) {
        // Each invocation starts its run under a new key, and the server resolves the data again.
        (Origin::Client | Origin::Operator, Command::Submit(submit)) => hash::fingerprint(&(
            submit.start.is_some(),
            Submit { start: None, facts: None, ..submit.clone() },
        )),
        (Origin::Client | Origin::Operator, command) => hash::fingerprint(command),
        // These commands are built from the current state, so a repetition is rarely identical.
        (Origin::Leader | Origin::Agent, command) => {
            hash::fingerprint(&(envelope.actor.clone(), kinds::stored_name(command)))
        }
    }
}

/// Starts the hold of a skipped entry. Its own time would be too early, because the outage may have been long.
pub(crate) fn confirm_skip(cx: &mut Change<'_>, index: u64) -> Reply {
    let now = cx.now;
    tables::skipped_entries::update(cx.state, &index, |skipped| {
        skipped.confirmed.get_or_insert(now);
    });
    Reply::Done
}

#[cfg(test)]
mod tests {
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::id::RequestId;
    use berth_types::time::Timestamp;

    use super::*;
    use crate::testing::{Cluster, submit};

    fn envelope(origin: Origin, actor: &str, command: Command, time: Timestamp) -> Envelope {
        Envelope {
            feature_level: 1,
            cluster_epoch: 1,
            term: 1,
            time,
            request: None,
            actor: actor.into(),
            origin,
            command,
            from: String::new(),
            audit_event: None,
        }
    }

    fn start(job: &str, key: u128) -> Command {
        submit(test_job(job, vec![test_task("t", &[])]), Some(RequestId(key)))
    }

    #[test]
    fn skipped_request_is_rejected_under_any_key_until_a_day_after_the_restart() {
        let mut cluster = Cluster::new();
        let poison = Envelope {
            request: Some(RequestId(1)),
            ..envelope(Origin::Client, "ann", start("a", 1), cluster.now)
        };
        skip(&mut cluster.state, EntryId { term: 1, index: 7 }, &poison);
        let is_accepted = |cluster: &mut Cluster, job, key| {
            matches!(cluster.apply(Some(RequestId(key)), start(job, key)).reply, Reply::Submitted { .. })
        };
        cluster.sleep(CLIENT_HOLD);
        assert!(!is_accepted(&mut cluster, "a", 1));
        cluster.execute(Command::ConfirmSkip { index: 7 });
        assert_eq!(
            [("a", 2), ("b", 1), ("b", 3)].map(|(job, key)| is_accepted(&mut cluster, job, key)),
            [false, false, true]
        );

        cluster.sleep(CLIENT_HOLD);
        cluster.execute(Command::ConfirmSkip { index: 7 });
        assert!(is_accepted(&mut cluster, "a", 1));
    }

    #[test]
    fn skipped_internal_command_holds_its_kind_for_its_sender() {
        let mut cluster = Cluster::new();
        let now = cluster.now;
        let check_hash = |index| Command::CheckHash { index, hash: 0 };
        skip(
            &mut cluster.state,
            EntryId { term: 1, index: 7 },
            &envelope(Origin::Leader, "leader", check_hash(1), now),
        );
        cluster.execute(Command::ConfirmSkip { index: 7 });
        let is_held = |actor, command, time| {
            check(&cluster.state, &envelope(Origin::Leader, actor, command, time)).is_err()
        };
        assert!(is_held("leader", check_hash(2), now));
        assert!(!is_held("leader", Command::Advance, now));
        assert!(!is_held("node n", check_hash(1), now));
        assert!(!is_held("leader", check_hash(1), now + INTERNAL_HOLD));
    }
}
