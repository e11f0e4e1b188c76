//! Finds notification channels that tenants or jobs use but this server cannot send to. Any server may become
//! the leader, so each one checks its own channels file.
//!
//! A *channel* is a named destination, such as a webhook. A tenant can define or inherit one; any other name
//! must be in the server's file. A mistake there would otherwise show only when a notification fails, so `alarms`
//! reports it in the server's status.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use berth_daemon::tasks::with_causes;
use berth_state::State;
use berth_types::job_spec::{Control, JobSpec};

use super::channels::{Channels, TenantChannel};

/// Maximum number of channels listed in alarms.
const LISTED_MAX: usize = 5;

/// Caches the channels referenced by all specs, keyed by the hash of the specs table. Every status request
/// needs them, and there may be millions of specs. Clones share the cache.
#[derive(Debug, Clone, Default)]
pub struct ChannelsInSpecs(Arc<ArcSwap<(u128, BTreeSet<String>)>>);

impl ChannelsInSpecs {
    /// Returns the channels that specs reference, rescanning the specs only if they have changed. The result
    /// may include channels used only by older job versions.
    fn of(&self, state: &State) -> BTreeSet<String> {
        let specs = state.tables().specs();
        let cached = self.0.load_full();
        let (cached_hash, cached_names) = &*cached;
        if *cached_hash == specs.hash().sum() {
            return cached_names.clone();
        }

        let names: BTreeSet<&str> = specs.iter().flat_map(|(_, record)| channels_of(&record.spec)).collect();
        let names: BTreeSet<String> = names.into_iter().map(str::to_owned).collect();
        self.0.store(Arc::new((specs.hash().sum(), names.clone())));
        names
    }
}

/// Returns an alarm message for each unusable channel. Blocks on file I/O.
pub(crate) fn alarms(state: &State, in_specs: &ChannelsInSpecs, file: Option<&Path>) -> Vec<String> {
    let in_specs = in_specs.of(state);
    let of_tenants = state.tables().tenants().iter().flat_map(|(_, tenant)| &tenant.notify);
    let named: BTreeSet<&str> =
        in_specs.iter().chain(of_tenants.map(|notify| &notify.channel)).map(String::as_str).collect();

    let channels = match Channels::read(file) {
        Ok(channels) => channels,
        // An unreadable file is an error even if no channel is in use yet.
        Err(error) if file.is_some() => return vec![with_causes(&error)],
        Err(error) => {
            // Without a file, all channels fail for the same reason, so one alarm is enough.
            let Some((name, user)) = users(state, &named).pop_first() else { return Vec::new() };
            return vec![alarm_message(name, &user, &with_causes(&error))];
        }
    };

    let mut errors: BTreeMap<&str, String> = BTreeMap::new();
    for name in named {
        if let Err(error) = channels.get(name) {
            errors.insert(name, with_causes(&error));
        }
    }

    let users = users(state, &errors.keys().copied().collect());
    let listed = users.iter().take(LISTED_MAX).map(|(name, user)| alarm_message(name, user, &errors[name]));
    let mut alarms: Vec<String> = listed.collect();
    if users.len() > LISTED_MAX {
        alarms.push(format!("{} more channels cannot be used", users.len() - LISTED_MAX));
    }
    alarms
}

/// Returns the channels that a spec names, in its `notify` and in its tasks.
pub(crate) fn channels_of(spec: &JobSpec) -> impl Iterator<Item = &str> {
    let of_tasks = spec.tasks.iter().filter_map(|task| {
        let Control::Message(message) = task.control()? else { return None };
        Some(message.channel.as_str())
    });
    spec.notify.iter().flatten().map(|rule| rule.channel.as_str()).chain(of_tasks)
}

fn alarm_message(channel: &str, user: &str, error: &str) -> String {
    format!("{user} uses the channel `{channel}`, which this server cannot send to: {error}")
}

/// For each of these channels that is in use, finds one tenant or job that uses it. Scans all jobs unless
/// `channels` is empty.
fn users<'a>(state: &'a State, channels: &BTreeSet<&'a str>) -> BTreeMap<&'a str, String> {
    let mut users = BTreeMap::new();
    if channels.is_empty() {
        return users;
    }

    let needs_file = |tenant: &str, channel: &str| {
        channels.contains(channel) && TenantChannel::find(state, tenant, channel).is_none()
    };
    for (_, tenant) in state.tables().tenants().iter() {
        for notify in tenant.notify.iter().filter(|notify| needs_file(&tenant.name, &notify.channel)) {
            users.entry(&*notify.channel).or_insert_with(|| format!("tenant {}", tenant.name));
        }
    }

    for ((tenant, name), job) in state.index().jobs().iter().filter(|(_, job)| !state.is_template(**job)) {
        let named = channels_of(state.spec(state.job(*job).spec));
        for channel in named.filter(|channel| needs_file(&state.tenant(*tenant).name, channel)) {
            let job = || format!("job {}/{name}", state.tenant(*tenant).name);
            users.entry(channel).or_insert_with(job);
        }
    }

    users
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;
    use std::sync::Arc;

    use berth_state::apply::apply;
    use berth_types::command::{Command, Origin, Submit};
    use berth_types::fixtures::{test_job, test_task};
    use berth_types::id::EntryId;
    use berth_types::job_spec::Notify;
    use berth_types::time::Timestamp;

    use super::*;
    use crate::raft_log::Request;

    /// Registers the job `nightly`, which notifies this channel.
    fn register(state: &mut State, channel: &str) {
        let notify = Some(vec![Notify::always(channel)]);
        let spec = JobSpec { notify, ..test_job("nightly", vec![test_task("a", &[])]) };
        let tenant = spec.tenant.clone();
        let job = spec.name.clone();
        let submit = Submit { tenant, job, spec: Some(Arc::new(spec)), ..Submit::default() };
        let command = Command::Submit(submit);

        let actor = "ann".to_owned();
        let from = String::new();
        let request = Request { key: None, actor, origin: Origin::Client, command, from };
        let envelope = request.into_envelope(state, 1, Timestamp(1));
        apply(state, EntryId { term: 1, index: 1 }, envelope);
    }

    #[test]
    fn reports_missing_channel_while_a_job_uses_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("channels.toml");
        let mut state = State::new();
        let known = ChannelsInSpecs::default();
        assert_eq!(alarms(&state, &known, None), [""; 0], "no file is needed");
        assert!(alarms(&state, &known, Some(&path))[0].contains("cannot read"));
        fs::write(&path, "[ops]\nkind = \"webhook\"\nurl = \"https://example.org\"\n").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();

        register(&mut state, "chat");
        let alarm = "job default/nightly uses the channel `chat`, which this server cannot send to: ";
        for (file, reason) in [(Some(&*path), "has no channel `chat`"), (None, "no channels file")] {
            let alarms = alarms(&state, &known, file);
            assert!(alarms[0].starts_with(alarm) && alarms[0].contains(reason), "{alarms:?}");
        }
        register(&mut state, "ops");
        assert_eq!(alarms(&state, &known, Some(&path)), [""; 0]);
    }
}
