//! Finds what would stop working without a secret.

use berth_state::State;
use berth_transfer_spec::reference::Reference;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::{CHANNEL_PREFIX, CONNECTION_PREFIX};

use crate::api::jobs::list::jobs_of;
use crate::notifier::channels_of;

/// Maximum number of users that a message names.
const USERS_MAX: usize = 10;

/// Completes the phrase "used by", or returns `None` if nothing uses a tenant's secret.
pub(super) fn describe(state: &State, tenant: &str, name: &str) -> Option<String> {
    let owner = state.tenant_named(tenant)?;
    let own = jobs(state, owner, name).map(|job| state.job(job).name.clone());
    let jobs = Vec::from_iter(own.chain(in_descendants(state, tenant, name)).take(USERS_MAX));
    if !jobs.is_empty() {
        return Some(format!("these jobs: {}", jobs.join(", ")));
    }

    let connection = name.strip_prefix(CONNECTION_PREFIX)?;
    let names_it =
        |source: &str| Reference::parse(source).is_ok_and(|reference| reference.connection == connection);
    let secrets =
        state.tables().secrets().range((owner, String::new())..).take_while(|((it, _), _)| *it == owner);
    let references = secrets.filter(|(_, secret)| secret.source.as_deref().is_some_and(names_it));
    let references = Vec::from_iter(references.map(|((_, name), _)| name.as_str()).take(USERS_MAX));
    (!references.is_empty()).then(|| format!("these references: {}", references.join(", ")))
}

/// Returns some of the descendants' jobs that use a tenant's shared connection or channel, as `TENANT/JOB`.
pub(super) fn in_descendants(state: &State, tenant: &str, name: &str) -> Vec<String> {
    let Some(owner) = state.tenant_named(tenant) else { return Vec::new() };
    let inherits =
        |heir: &TenantHandle| state.secret_for(*heir, name).is_some_and(|(found, _)| found == owner);
    let heirs = state.index().quotas.subtree(owner).skip(1).filter(inherits);

    let users = heirs.flat_map(|heir| jobs(state, heir, name)).map(|job| state.job(job));
    users.map(|job| format!("{}/{}", state.tenant(job.tenant).name, job.name)).take(USERS_MAX).collect()
}

fn jobs<'a>(state: &'a State, tenant: TenantHandle, name: &'a str) -> impl Iterator<Item = JobHandle> + 'a {
    jobs_of(state, tenant, "").filter(move |job| !state.is_template(*job)).filter(move |job| {
        let spec = state.spec(state.job(*job).spec);
        let defaults = state.tenant(tenant).notify.iter().filter(|_| spec.notify.is_none());
        let mut channels = channels_of(spec).chain(defaults.map(|rule| rule.channel.as_str()));
        let is_channel = channels.any(|channel| name.strip_prefix(CHANNEL_PREFIX) == Some(channel));
        is_channel || spec.tasks.iter().any(|task| task.secrets().any(|used| used == name))
    })
}
