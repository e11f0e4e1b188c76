//! Resolves the secrets that are references to Vault or Key Vault (`docs/design/secrets.md`).
//!
//! An attempt waits here before it reaches a runtime, so a slow store delays only the tasks that need it. The result is
//! *staged* in [`Secrets`](crate::secrets::Secrets), where everything that needs the attempt's secrets then finds it.
//!
//! The servers never learn the values, so they cannot mask them. Every attempt therefore resolves the references of its
//! whole run, and masks those too that it does not receive.

use std::collections::BTreeMap;
use std::fs;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_shim::log::masking::REFERENCED_PREFIX;
use berth_shim::progress::{PROGRESS_FILE, Tracker, Update};
use berth_shim::record::SecretValues;
use berth_transfer_spec::reference::Answer;
use berth_types::assignment::{TenantKey, inherited_secret_name};
use berth_types::job_spec::CONNECTION_PREFIX;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::Host;
use crate::executor::Launch;
use crate::images::TenantLimits;
use crate::secrets::{Delivery, SecretError, SecretReference};
use recent::RecentValues;

mod helper;
mod recent;
mod values;

/// How long an attempt waits for a store that is unavailable.
const WAIT_TIMEOUT: Duration = Duration::from_hours(24);
/// How long the first try may take before the attempt's progress shows it.
const SILENT_WAIT: Duration = Duration::from_secs(2);
/// The pause between two tries doubles from the first to the longest.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// The number of a tenant's attempts that resolve references at once.
const LOOKUPS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct References {
    lookups: TenantLimits,
    recent: Mutex<RecentValues>,
}

impl References {
    fn recent(&self) -> MutexGuard<'_, RecentValues> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Failure {
    /// Worth another try. The text completes "waiting for".
    Outage(String),
    Refused(String),
}

/// Returns when the attempt's secrets, or the reason why it cannot have them, are staged. Until then, its progress shows
/// the cause.
pub(super) async fn stage(host: &Host, launch: &Launch) {
    let secrets = &host.config.secrets;
    let mut saved = secrets.saved(launch.attempt);
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut pause = FIRST_PAUSE;
    let mut progress = Tracker::default();
    let mut show = |cause: &str| {
        progress.apply(Update::note(format!("waiting for {cause}")));
        progress.save(&launch.dir, true);
    };

    let result = loop {
        let mut lookup = pin!(resolve(host, launch, saved.is_some()));
        let result = match timeout(SILENT_WAIT, &mut lookup).await {
            Ok(result) => result,
            Err(_) if pause > FIRST_PAUSE => lookup.await,
            Err(_) => {
                show("its store of secrets to respond");
                lookup.await
            }
        };
        let cause = match result {
            Ok(values) => break Ok(values),
            Err(Failure::Refused(cause)) => break Err(SecretError::Refused(cause)),
            Err(Failure::Outage(cause)) => cause,
        };

        // A restarting service prefers current values, but does not wait for them.
        if let Some(saved) = saved.take() {
            break Ok(saved);
        }
        if Instant::now() >= deadline {
            break Err(SecretError::Refused(format!("cannot start after a day of waiting for {cause}")));
        }

        show(&cause);
        sleep(pause).await;
        pause = LONGEST_PAUSE.min(pause * 2);
    };

    let _ = fs::remove_file(launch.dir.join(PROGRESS_FILE));
    secrets.stage(launch.attempt, result);
}

/// Tries once. It asks the servers each time, so that a corrected connection or reference ends the wait.
async fn resolve(host: &Host, launch: &Launch, is_restart: bool) -> Result<SecretValues, Failure> {
    let tenant = &launch.params.labels.tenant;
    let _permit = host.references.lookups.acquire_share(tenant, "references", LOOKUPS_MAX).await;

    let secrets = host.config.secrets.clone();
    let attempt = launch.attempt;
    let fetched = spawn_blocking(move || secrets.source()?.fetch_with_references(attempt, is_restart)).await;
    let delivery = match fetched {
        Ok(Ok(delivery)) => delivery,
        Ok(Err(SecretError::Unreachable(cause))) => {
            return Err(Failure::Outage(format!("a server: {cause}")));
        }
        Ok(Err(error)) => return Err(Failure::Refused(error.to_string())),
        Err(error) => return Err(Failure::Outage(format!("a server: {error}"))),
    };

    let mut by_store: BTreeMap<(&str, &str), Vec<&SecretReference>> = BTreeMap::new();
    for reference in &delivery.references {
        by_store.entry((&reference.tenant, &reference.store)).or_default().push(reference);
    }

    let mut answers = Vec::new();
    for ((owner, store), references) in by_store {
        let sources = references.iter().map(|reference| reference.source.clone()).collect();
        let read = helper::read(host, owner, store, sources).await;
        answers.extend(references.into_iter().cloned().zip(read));
    }
    complete(&launch.params.labels.tenant_key(), delivery, answers, &mut host.references.recent())
}

/// Puts the stores' answers into the values that the servers have sent, and adds the values that are only masked.
fn complete(
    user: &TenantKey,
    delivery: Delivery,
    answers: Vec<(SecretReference, Answer)>,
    recent: &mut RecentValues,
) -> Result<SecretValues, Failure> {
    let mut values = delivery.values;
    let mut masked = Vec::new();
    let mut outage = None;

    for (SecretReference { name, tenant, source, is_exposed, .. }, answer) in answers {
        let is_received = values.0.iter().any(|(received, _)| *received == name);
        // Where an ancestor keeps a credential is none of the task's business, and a cause may name the place.
        let describe = |cause: &str| match name.strip_prefix(&inherited_secret_name(CONNECTION_PREFIX)) {
            Some(shared) => format!(
                "the credential of the shared connection `{shared}`; `berth connection test` in tenant `{tenant}` says why"
            ),
            None => format!("{source}: {cause}"),
        };
        let refused = |cause: &str| Failure::Refused(format!("cannot read {}", describe(cause)));
        match answer {
            Answer::Value(value) => {
                if is_received {
                    values::insert(&mut values, &name, &value).map_err(|error| refused(&error.message))?;
                }
                recent.add(user, &name, value, Instant::now().into_std());
            }
            Answer::Refused(cause) if is_received => return Err(refused(&cause)),
            // Another task may have left the value in a file that this one prints.
            Answer::Refused(cause) if is_exposed && recent.of(user, &name).next().is_none() => {
                return Err(Failure::Refused(format!(
                    "cannot mask what an earlier task has read from {}",
                    describe(&cause)
                )));
            }

            Answer::Unavailable(cause) if is_received || recent.of(user, &name).next().is_none() => {
                outage.get_or_insert_with(|| describe(&cause));
            }
            Answer::Refused(_) | Answer::Unavailable(_) => {}
        }
        masked.extend(recent.of(user, &name).map(str::to_owned));
    }
    if let Some(cause) = outage {
        return Err(Failure::Outage(cause));
    }

    let named = masked.into_iter().enumerate().map(|(at, value)| (format!("{REFERENCED_PREFIX}{at}"), value));
    values.0.extend(named);
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::recent::tests::tenant;
    use super::*;

    /// Completes the secrets of a task that receives `own`, in a run that also has `other`.
    fn run(own: Answer, other: Answer, recent: &mut RecentValues) -> Result<SecretValues, Failure> {
        let reference = |name: &str| SecretReference {
            name: name.to_owned(),
            tenant: "acme".to_owned(),
            source: format!("vault://corp/kv/app#{name}"),
            store: "".into(),
            is_exposed: false,
        };
        let values = SecretValues(vec![("own".to_owned(), String::new())]);
        let answers = vec![(reference("other"), other), (reference("own"), own)];
        complete(&tenant("acme", 1), Delivery { values, references: Vec::new() }, answers, recent)
    }

    #[test]
    fn a_child_does_not_learn_where_a_shared_credential_is() {
        let name = inherited_secret_name("connections/crm");
        for answer in [Answer::Refused, Answer::Unavailable].map(|kind| kind("vault.corp said no".to_owned()))
        {
            let (source, store) = ("vault://corp/kv/app#pw".to_owned(), "".into());
            let reference = SecretReference {
                name: name.clone(),
                tenant: "acme".to_owned(),
                source,
                store,
                is_exposed: false,
            };
            let delivery = Delivery {
                values: SecretValues(vec![(name.clone(), String::new())]),
                references: Vec::new(),
            };
            let result = complete(
                &tenant("acme--kid", 2),
                delivery,
                vec![(reference, answer)],
                &mut RecentValues::default(),
            );

            let (Failure::Refused(text) | Failure::Outage(text)) = result.unwrap_err();
            assert!(text.contains("`crm`") && !text.contains("corp"), "{text}");
        }
    }

    fn value(text: &str) -> Answer {
        Answer::Value(text.to_owned())
    }

    #[test]
    fn masks_the_values_of_other_tasks_and_former_ones() {
        let recent = &mut RecentValues::default();
        run(value("first"), value("theirs"), recent).unwrap();
        let values = run(value("second"), value("theirs"), recent).unwrap();

        assert_eq!(values.0[0], ("own".to_owned(), "second".to_owned()));
        assert!(values.0.iter().all(|(name, _)| name != "other"));
        assert_eq!(values.matcher().mask_text("first second theirs"), "***** ****** ******");
    }

    #[test]
    fn another_tasks_reference_delays_only_until_a_value_is_known_and_may_be_denied() {
        let recent = &mut RecentValues::default();
        let down = || Answer::Unavailable("sealed".to_owned());
        assert!(run(value("mine"), Answer::Refused("denied".to_owned()), recent).is_ok());
        assert!(matches!(run(value("mine"), down(), recent), Err(Failure::Outage(_))));

        run(value("mine"), value("theirs"), recent).unwrap();
        assert_eq!(run(value("mine"), down(), recent).unwrap().matcher().mask_text("theirs"), "******");
        assert!(
            matches!(run(down(), value("theirs"), recent), Err(Failure::Outage(_))),
            "never a stale value"
        );
    }

    #[test]
    fn denial_comes_before_an_outage() {
        let down = Answer::Unavailable("sealed".to_owned());
        let failure = run(Answer::Refused("denied".to_owned()), down, &mut RecentValues::default());
        assert_eq!(failure, Err(Failure::Refused("cannot read vault://corp/kv/app#own: denied".to_owned())));
    }
}
