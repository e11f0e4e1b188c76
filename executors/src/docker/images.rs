//! Resolves task images, and decides who may run them (`docs/adr/0087`).
//!
//! All tenants share the engine's images, so having one is not enough to run it. One of these must hold:
//!
//! - The policy offers the image to the tenant.
//! - The image is public: it was pulled without credentials, from a registry that needs no grant.
//! - The tenant has pulled it, with the credentials that it has now.
//!
//! Otherwise the image is pulled again, which downloads no layer that the engine already has.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use berth_shim::progress::{PROGRESS_FILE, Tracker, Update};
use berth_shim::record::FailureSource;
use berth_types::image_reference::{self, Reference, Registry};
use bollard::models::ImageInspect;
use tokio::sync::Mutex as AsyncMutex;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::Config;
use super::engine::{self, Engine, PullProgress};
use crate::executor::Launch;
use crate::policy::{ImageAccess, RegistryGrant};
use crate::secrets::SecretError;
use credentials::Credentials;
use gc::PulledImage;

mod credentials;
pub(super) mod gc;
mod registry;

/// Maximum number of attempts to pull an image when the registry or the network fails.
const MAX_PULL_ATTEMPTS: u32 = 3;
/// Initial retry delay. It doubles after each retry.
const INITIAL_BACKOFF: Duration = Duration::from_secs(2);
/// Interval between progress log lines.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of remembered pulls. All are forgotten when it is reached, and are then repeated on demand.
const VERIFIED_PULLS_MAX: usize = 10_000;
/// Maximum length of the engine's message about a failed pull. It can contain a whole HTTP response.
const MESSAGE_BYTES_MAX: usize = 1_024;

/// Reasons that an image is unavailable. The messages are shown to users.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{0}")]
    Engine(#[from] engine::Error),
    #[error("cannot use the task's image: {0}; use a name such as `registry.example.com/team/app:1.2`")]
    Invalid(#[from] image_reference::Error),
    #[error("cannot use image `{0}`: this node's policy offers it only to other tenants")]
    Reserved(String),
    #[error(
        "cannot pull from registry {registry}: {cause}; an operator can add it to `registries` in the node's policy"
    )]
    Registry { registry: Registry, cause: registry::Error },
    #[error("{0}")]
    Secret(#[from] SecretError),
    #[error("{0}")]
    Credentials(#[from] credentials::Error),
    #[error(
        "cannot pull image `{image}`: {cause}; a private image needs a `pull_secret`, and one that was built on \
         the node needs an entry under `images` in its policy"
    )]
    NotPulled { image: String, cause: String },
}

impl Error {
    /// Returns what to blame, or the engine's error if that decides it.
    pub(super) fn failure_source(&self) -> Result<FailureSource, &engine::Error> {
        match self {
            Error::Engine(error) => Err(error),
            Error::Secret(error) => Ok(error.failure_source()),
            Error::Invalid(_) | Error::Credentials(credentials::Error::InvalidSecret { .. }) => {
                Ok(FailureSource::Task)
            }
            Error::Reserved(_) | Error::Registry { .. } | Error::Credentials(_) | Error::NotPulled { .. } => {
                Ok(FailureSource::MissingProgram)
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Images {
    /// One lock per image name, so that attempts share a single pull.
    pull_locks: Mutex<HashMap<String, Weak<AsyncMutex<()>>>>,
    /// The image ID that each successful pull returned, by [`Pull::fingerprint`]. It is not persisted,
    /// because passwords could be guessed from their hashes.
    verified: Mutex<HashMap<u64, String>>,
    hasher: RandomState,
}

/// A pull on behalf of one tenant.
struct Pull<'a> {
    reference: &'a Reference,
    tenant: &'a str,
    grant: Option<&'a RegistryGrant>,
    credentials: Option<Credentials>,
}

impl Images {
    /// Returns the image `name` if the attempt's tenant may run it, pulling it first if necessary. Pull
    /// progress is written to the attempt's directory.
    pub(super) async fn find(
        &self,
        engine: &Engine,
        config: &Config,
        launch: &Launch,
        name: &str,
    ) -> Result<ImageInspect, Error> {
        let reference = &name.parse::<Reference>()?;
        let tenant = launch.params.labels.tenant.as_str();
        let access = config.policy.image_access(&reference.spellings(), tenant);
        let grant = config.policy.registry_grant(&reference.registry, tenant);
        let name = reference.to_string();
        let is_public = |image: &ImageInspect| {
            (grant.is_some() || !config.policy.listed_registries_only)
                && config
                    .images
                    .pulled(&name)
                    .is_some_and(|pulled| pulled.is_public && Some(pulled.id) == image.id)
        };
        let local = match local_image(engine, reference).await? {
            Some(image) if access == ImageAccess::Offered || is_public(&image) => {
                config.images.touch(&name);
                return Ok(image);
            }
            // A pull would replace the image that the operator has provided.
            Some(_) if access == ImageAccess::Reserved && config.images.pulled(&name).is_none() => {
                return Err(Error::Reserved(name));
            }
            local => local,
        };
        let credentials = credentials(config, launch, &reference.registry, grant).await?;
        let pull = Pull { reference, tenant, grant, credentials };
        let fingerprint = pull.fingerprint(&self.hasher);
        let is_verified = |image: &ImageInspect| {
            lock(&self.verified).get(&fingerprint).is_some_and(|id| image.id.as_ref() == Some(id))
        };
        // Check before waiting for the lock, which another tenant's failing pulls can hold for minutes.
        if let Some(image) = local.filter(is_verified) {
            config.images.touch(&name);
            return Ok(image);
        }
        // The lock also keeps other pulls from moving the tag before the result has been inspected.
        let pull_lock = self.pull_lock(&name);
        let _guard = pull_lock.lock().await;
        let previous = match local_image(engine, reference).await? {
            Some(image) if is_verified(&image) || is_public(&image) => {
                config.images.touch(&name);
                return Ok(image);
            }
            previous => previous,
        };
        let image = pull.run(engine, config, &launch.dir).await?;
        pull.track(config, &image, previous);
        let mut verified = lock(&self.verified);
        if verified.len() >= VERIFIED_PULLS_MAX {
            verified.clear();
        }
        verified.extend(image.id.clone().map(|id| (fingerprint, id)));
        Ok(image)
    }

    fn pull_lock(&self, name: &str) -> Arc<AsyncMutex<()>> {
        let mut pull_locks = lock(&self.pull_locks);
        pull_locks.retain(|_, pull_lock| pull_lock.strong_count() > 0);
        let pull_lock = pull_locks.get(name).and_then(Weak::upgrade).unwrap_or_default();
        pull_locks.insert(name.to_owned(), Arc::downgrade(&pull_lock));
        pull_lock
    }
}

impl Pull<'_> {
    /// Identifies everything that decides whether the pull is allowed.
    fn fingerprint(&self, hasher: &RandomState) -> u64 {
        hasher.hash_one((self.reference.to_string(), self.tenant, &self.credentials))
    }

    async fn run(&self, engine: &Engine, config: &Config, dir: &Path) -> Result<ImageInspect, Error> {
        let registry = &self.reference.registry;
        if self.grant.is_none() {
            let checked = registry::check_unlisted(registry, &config.policy).await;
            checked.map_err(|cause| Error::Registry { registry: registry.clone(), cause })?;
        }
        let pulled = self.download(engine, dir).await;
        // Clear the pull progress. From here on, the task reports its own progress.
        let _ = std::fs::remove_file(dir.join(PROGRESS_FILE));
        let failed = |cause: String| Error::NotPulled { image: self.reference.to_string(), cause };
        match pulled {
            Ok(()) => {}
            Err(_) if !engine.is_responsive().await => return Err(engine::Error::Unreachable.into()),
            Err(error) => return Err(failed(self.describe(&error))),
        }
        let gone = || failed("it was removed immediately after the pull".to_owned());
        local_image(engine, self.reference).await?.ok_or_else(gone)
    }

    async fn download(&self, engine: &Engine, dir: &Path) -> Result<(), engine::Error> {
        let image = self.reference.to_string();
        let tenant = self.tenant;
        let login =
            self.credentials.as_ref().map(|credentials| credentials.for_engine(&self.reference.registry));
        tracing::info!(image, tenant, "pulling image");
        let started_at = Instant::now();
        let mut last_logged = Instant::now();
        let mut tracker = Tracker::default();
        for attempt in 1.. {
            let on_progress = |progress: &PullProgress| {
                tracker.apply(Update::bytes(progress.bytes, progress.total, format!("pulling {image}")));
                tracker.save(dir, false);
                if last_logged.elapsed() >= PROGRESS_LOG_INTERVAL {
                    last_logged = Instant::now();
                    tracing::info!(image, bytes = progress.bytes, of = progress.total, "still pulling image");
                }
            };
            let Err(error) = engine.pull(self.reference, login.clone(), on_progress).await else { break };
            let message = shorten(&error);
            tracing::warn!(image, tenant, attempt, error = message, "cannot pull image");
            if error.is_permanent() || is_denial(&message) || attempt == MAX_PULL_ATTEMPTS {
                return Err(error);
            }
            sleep(INITIAL_BACKOFF * 2u32.pow(attempt - 1)).await;
        }
        tracing::info!(image, seconds = started_at.elapsed().as_secs(), "pulled image");
        Ok(())
    }

    /// Describes a failed pull to the tenant. A registry that the tenant chose can redirect the engine to any
    /// address, and the engine's message quotes the response, so that message is only classified.
    fn describe(&self, error: &engine::Error) -> String {
        let message = shorten(error);
        if self.grant.is_some() || self.reference.registry.is_docker_hub() {
            return message;
        }
        let cause = if is_denial(&message) {
            "access was denied"
        } else if error.is_not_found() {
            "it was not found"
        } else {
            "the request to the registry failed"
        };
        format!("{cause} (the agent's log has the details)")
    }

    /// Records the pulled image for garbage collection, unless its name was on the node before the agent
    /// first pulled it.
    fn track(&self, config: &Config, image: &ImageInspect, previous: Option<ImageInspect>) {
        let name = self.reference.to_string();
        match (previous, config.images.pulled(&name)) {
            (Some(_), None) => return,
            // The pull has taken the old image's only tag, so it can now be removed only by its ID.
            (Some(old), Some(pulled))
                if old.id != image.id && old.repo_tags.iter().flatten().count() == 1 =>
            {
                config.images.record_pull(&pulled.id, &pulled);
            }
            _ => {}
        }
        let pulled = PulledImage {
            id: image.id.clone().unwrap_or_default(),
            bytes: image.size.and_then(|size| u64::try_from(size).ok()).unwrap_or(0),
            is_public: self.grant.is_none() && self.credentials.is_none(),
        };
        config.images.record_pull(&name, &pulled);
    }
}

/// Returns the engine's image with exactly this name. Engines also match names against ID prefixes and
/// search lists, so the result is checked.
async fn local_image(engine: &Engine, reference: &Reference) -> Result<Option<ImageInspect>, engine::Error> {
    let has_name = |image: &ImageInspect| {
        let mut names = image.repo_tags.iter().chain(&image.repo_digests).flatten();
        names.any(|name| name.parse::<Reference>().as_ref() == Ok(reference))
    };
    Ok(engine.image(reference).await?.filter(has_name))
}

/// Returns the task's own credentials, or else those that the policy provides for its tenant.
async fn credentials(
    config: &Config,
    launch: &Launch,
    registry: &Registry,
    grant: Option<&RegistryGrant>,
) -> Result<Option<Credentials>, Error> {
    let Some(name) = &launch.params.container.pull_secret else {
        let file = grant.and_then(|grant| grant.auth_file.as_deref());
        return Ok(file.map(|file| Credentials::from_file(file, registry)).transpose()?);
    };
    let secrets = config.secrets.clone();
    let attempt = launch.attempt;
    let wanted = name.clone();
    let value = spawn_blocking(move || secrets.fetch_one(attempt, &wanted));
    let value = value.await.expect("the blocking task does not panic")?;
    Ok(Some(Credentials::from_secret(name, &value, registry)?))
}

fn shorten(error: &engine::Error) -> String {
    let mut message = error.to_string();
    message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
    message
}

fn is_denial(message: &str) -> bool {
    ["unauthorized", "no basic auth credentials", "access denied"].iter().any(|words| message.contains(words))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
