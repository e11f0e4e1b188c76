//! Finds channels that tenants and jobs use but this server cannot send to. Any server may become the leader, so each one
//! checks its own file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use berth_daemon::tasks::with_causes;
use berth_state::State;
use berth_types::job_spec::JobSpec;

use super::channels::Channels;

/// The most channels that are named.
const NAMED_MAX: usize = 5;

/// The channels in all specs, with the hash of those specs. Each request for a server's status needs them, and there
/// may be millions of specs. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ChannelsInSpecs(Arc<ArcSwap<(u128, BTreeSet<String>)>>);

impl ChannelsInSpecs {
    /// Reads the specs only if they have changed. Some channels may be only in earlier versions of jobs.
    fn of(&self, state: &State) -> BTreeSet<String> {
        let (specs, known) = (&state.tables().specs, self.0.load_full());
        if known.0 == specs.hash().sum() {
            return known.1.clone();
        }
        let notify = specs.iter().filter_map(|(_, record)| record.spec.notify.as_ref()).flatten();
        let names: BTreeSet<&str> = notify.map(|notify| notify.channel.as_str()).collect();
        let names: BTreeSet<String> = names.into_iter().map(str::to_owned).collect();
        self.0.store(Arc::new((specs.hash().sum(), names.clone())));
        names
    }
}

/// What an operator has to mend, for people. This reads the file, and so it blocks.
pub(crate) fn alarms(state: &State, in_specs: &ChannelsInSpecs, file: Option<&Path>) -> Vec<String> {
    let in_specs = in_specs.of(state);
    let of_tenants = state.tables().tenants.iter().flat_map(|(_, tenant)| &tenant.notify);
    let named: BTreeSet<&str> =
        in_specs.iter().chain(of_tenants.map(|notify| &notify.channel)).map(String::as_str).collect();
    let channels = match Channels::read(file) {
        Ok(channels) => channels,
        // A file that cannot be read is a mistake, even if nobody needs it yet.
        Err(error) if file.is_some() => return vec![with_causes(&error)],
        Err(error) => {
            let first = users(state, &named).pop_first();
            return first
                .map(|(name, user)| sentence(name, &user, &with_causes(&error)))
                .into_iter()
                .collect();
        }
    };
    let wrong = |name| Some((name, with_causes(&channels.get(name).err()?)));
    let wrong: BTreeMap<&str, String> = named.into_iter().filter_map(wrong).collect();
    let users = users(state, &wrong.keys().copied().collect());
    let listed = users.iter().take(NAMED_MAX).map(|(name, user)| sentence(name, user, &wrong[name]));
    let more = users.len().saturating_sub(NAMED_MAX);
    listed.chain((more > 0).then(|| format!("{more} more channels cannot be used"))).collect()
}

/// What is wrong with each channel that a spec names, with its place there. This reads the file, and so it blocks.
pub(crate) fn doubts(spec: &JobSpec, file: Option<&Path>) -> Vec<(usize, String)> {
    let named = spec.notify.iter().flatten().map(|notify| &*notify.channel).enumerate();
    let channels = Channels::read(file);
    let wrong = |name| match &channels {
        Ok(channels) => channels.get(name).err().map(|error| with_causes(&error)),
        Err(error) => Some(with_causes(error)),
    };
    named.filter_map(|(place, name)| Some((place, wrong(name)?))).collect()
}

fn sentence(channel: &str, user: &str, error: &str) -> String {
    format!("{user} uses the channel `{channel}`, and this server cannot send there: {error}")
}

/// A tenant or a job that uses the channel now, for each of these channels that is in use. This looks at every job
/// if there are any channels.
fn users<'a>(state: &'a State, channels: &BTreeSet<&'a str>) -> BTreeMap<&'a str, String> {
    let mut users = BTreeMap::new();
    if channels.is_empty() {
        return users;
    }
    for (_, tenant) in state.tables().tenants.iter() {
        for notify in tenant.notify.iter().filter(|notify| channels.contains(&*notify.channel)) {
            users.entry(&*notify.channel).or_insert_with(|| format!("tenant {}", tenant.name));
        }
    }
    for ((tenant, name), job) in &state.index().jobs {
        let notify = state.spec(state.job(*job).spec).notify.iter().flatten();
        for notify in notify.filter(|notify| channels.contains(&*notify.channel)) {
            let job = || format!("job {}/{name}", state.tenant(*tenant).name);
            users.entry(&*notify.channel).or_insert_with(job);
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
    use berth_types::fixtures::{a_job, a_task};
    use berth_types::id::EntryId;
    use berth_types::job_spec::Notify;
    use berth_types::time::Timestamp;

    use super::*;
    use crate::raft_log::Request;

    /// Registers the job `nightly`, which tells this channel.
    fn register(state: &mut State, channel: &str) {
        let notify = Some(vec![Notify::always(channel)]);
        let spec = JobSpec { notify, ..a_job("nightly", vec![a_task("a", &[])]) };
        let (tenant, job) = (spec.tenant.clone(), spec.name.clone());
        let submit = Submit { tenant, job, spec: Some(Arc::new(spec)), ..Submit::default() };
        let command = Command::Submit(submit);
        let (actor, from) = ("ann".to_owned(), String::new());
        let request = Request { key: None, actor, origin: Origin::Client, command, from };
        let envelope = request.into_envelope(state, 1, Timestamp(1));
        apply(state, EntryId { term: 1, index: 1 }, envelope);
    }

    #[test]
    fn a_channel_that_a_job_uses_and_the_file_lacks_is_named_until_the_job_uses_another() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("channels.toml");
        let (mut state, known) = (State::new(), ChannelsInSpecs::default());
        assert_eq!(alarms(&state, &known, None), [""; 0], "nobody needs a file");
        assert!(alarms(&state, &known, Some(&path))[0].contains("cannot read"));
        fs::write(&path, "[ops]\nkind = \"webhook\"\nurl = \"https://example.org\"\n").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();

        register(&mut state, "chat");
        let alarm = "job default/nightly uses the channel `chat`, and this server cannot send there: ";
        for (file, why) in [(Some(&*path), "has no channel `chat`"), (None, "no file of channels")] {
            let alarms = alarms(&state, &known, file);
            assert!(alarms[0].starts_with(alarm) && alarms[0].contains(why), "{alarms:?}");
        }
        register(&mut state, "ops");
        assert_eq!(alarms(&state, &known, Some(&path)), [""; 0]);
    }
}
