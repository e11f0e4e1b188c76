//! Chooses the runtime of a container, and gets its image ready for that runtime.
//!
//! The runtime is either Berth's own *sandbox* or the Docker *engine*. An *obstacle* is the reason, in words
//! for the user, why one of them cannot be used. A container goes through three steps:
//!
//! 1. `resolve` chooses the runtime, and turns the image's name into a digest. The servers then agree on one
//!    digest for the run.
//! 2. `pull` unpacks the image with that digest, if the runtime is the sandbox.
//! 3. `take` hands the choice and the image to the executor, which starts the attempt.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_shim::fault;
use berth_shim::image::FailureKind;
use berth_shim::record::FailureSource;
use berth_types::id::{AttemptHandle, RunId};
use berth_types::image_reference::Reference;
use berth_types::model::ContainerRuntime;
use berth_types::name::NameKind;
use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;

use super::Config;
use crate::container::DEFAULT_CAPABILITIES;
use crate::docker::{EngineHandle, EngineImageError};
use crate::exec::{ExecExecutor, Obstacle};
use crate::executor::{
    BoxError, Health, ImageFailure, ImageResolver, Isolation, Launch, ResolvedImage, exit,
};
use crate::images::access::Access;
use crate::images::store::{ScratchDir, Store, UnpackedImage};
use crate::images::{self, InUse, Resolution, local};
use crate::policy::{ImageAccess, Policy};
use crate::secrets::Secrets;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Image(#[from] images::Error),
    #[error(transparent)]
    Engine(#[from] EngineImageError),
    #[error("cannot run the container in Berth's sandbox, because {sandbox}, or with Docker: {engine}")]
    NoRuntime { sandbox: String, engine: String },
    #[error("cannot pull the image: the assignment has an invalid tenant or no digest")]
    InvalidAssignment,
    #[error("cannot test whether the sandbox can run images, because {0}")]
    Inconclusive(String),
}

impl From<Error> for ImageFailure {
    fn from(error: Error) -> ImageFailure {
        let suspect = match &error {
            Error::Image(error) => error.suspect(),
            Error::Engine(error) => error.suspect(),
            Error::NoRuntime { .. } => FailureSource::MissingProgram,
            Error::InvalidAssignment => FailureSource::Task,
            Error::Inconclusive(_) => FailureSource::Node,
        };
        let source = fault::blame(&error, suspect);
        ImageFailure { message: error.to_string(), source: exit::convert_failure_source(source) }
    }
}

/// The runtime of an attempt that has not started.
#[derive(Debug)]
pub(super) enum Prepared {
    /// The engine pulls the image as part of the start.
    Engine,
    /// The image is `None` until it has been pulled.
    Sandbox(Option<Box<UnpackedImage>>),
}

/// Where the sandbox gets an image from.
enum Origin {
    ImageDir(PathBuf),
    /// The policy offers the image with this ID in the engine.
    Engine(String),
    Registry(Box<Access>),
}

/// Attempts with the same key would get the same answer from the registry.
#[derive(Debug, PartialEq, Eq, Hash)]
struct LookupKey {
    tenant: String,
    run: RunId,
    image: String,
    pull_secret: Option<String>,
}

/// Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct Resolver {
    policy: Arc<Policy>,
    secrets: Secrets,
    store: Arc<Store>,
    engine: EngineHandle,
    sandbox_obstacle: Arc<Mutex<Option<Obstacle>>>,
    prepared: Arc<Mutex<HashMap<AttemptHandle, Prepared>>>,
    lookups: Arc<InUse<LookupKey, OnceCell<Result<Resolution, ImageFailure>>>>,
}

impl Resolver {
    pub(super) fn new(config: &Config, sandbox: &ExecExecutor, engine: EngineHandle) -> Resolver {
        let store = engine.store();

        // One failed call must not delay the node's first containers.
        let obstacle = match probe(&store, sandbox) {
            Some(Obstacle::Unknown(_)) => probe(&store, sandbox),
            known => known,
        };

        Resolver {
            policy: Arc::new(config.sandbox.policy.clone()),
            secrets: config.sandbox.secrets.clone(),
            store,
            engine,
            sandbox_obstacle: Arc::new(Mutex::new(obstacle)),
            prepared: Arc::default(),
            lookups: Arc::default(),
        }
    }

    /// Probes again whether the sandbox can run images, unless it is known to.
    pub(super) fn probe_again(&self, sandbox: &ExecExecutor) -> Result<(), BoxError> {
        if !matches!(self.sandbox_obstacle(), Ok(None)) {
            let obstacle = probe(&self.store, sandbox);
            *self.sandbox_obstacle.lock().unwrap_or_else(PoisonError::into_inner) = obstacle;
        }
        Ok(self.sandbox_obstacle().map(drop)?)
    }

    pub(super) fn is_inconclusive(&self) -> bool {
        self.sandbox_obstacle().is_err()
    }

    /// Returns true if the sandbox lacks a feature for running images, although the agent is root.
    pub(super) fn is_degraded(&self) -> bool {
        nix::unistd::geteuid().is_root() && matches!(self.sandbox_obstacle(), Ok(Some(_)))
    }

    /// Returns why the sandbox can run no image on this node, as a clause that follows "because".
    fn sandbox_obstacle(&self) -> Result<Option<String>, Error> {
        match self.sandbox_obstacle.lock().unwrap_or_else(PoisonError::into_inner).clone() {
            None => Ok(None),
            Some(Obstacle::Lacking(reason)) => Ok(Some(reason)),
            Some(Obstacle::Unknown(reason)) => Err(Error::Inconclusive(reason)),
        }
    }

    /// Reports whether the node can run containers, given the health of its sandbox.
    pub(super) fn health(&self, sandbox: Health) -> Health {
        let obstacle = match self.sandbox_obstacle() {
            Ok(obstacle) => obstacle,
            Err(error) => return Health::Unavailable { reason: error.to_string() },
        };

        match (obstacle, sandbox, self.engine.health()) {
            (None, Health::Ready { missing, .. }, Health::Ready { detail, .. }) => {
                Health::Ready { detail: format!("sandbox; Docker {detail}"), missing }
            }
            (None, Health::Ready { missing, .. }, Health::Unavailable { reason }) => {
                let expects_engine = !self.policy.docker_engine.tenants.is_empty();
                let detail = if expects_engine { format!("sandbox; {reason}") } else { "sandbox".to_owned() };
                Health::Ready { detail, missing }
            }
            (None, Health::Unavailable { .. }, engine) => engine,
            (Some(obstacle), _, Health::Ready { detail, mut missing }) => {
                // Without a sandbox, tenants that lack the `docker_engine` grant run on the engine with
                // restrictions under which many images fail. Report the sandbox as missing if there can be
                // such tenants.
                if !self.policy.docker_engine.tenants.is_all() {
                    missing.insert(Isolation::Sandbox);
                }
                Health::Ready { detail: format!("Docker {detail}; no sandbox, because {obstacle}"), missing }
            }
            (Some(obstacle), _, Health::Unavailable { reason }) => Health::Unavailable {
                reason: format!("{reason}. Berth's sandbox cannot run images either, because {obstacle}"),
            },
        }
    }

    pub(super) fn take(&self, attempt: AttemptHandle) -> Option<Prepared> {
        self.prepared().remove(&attempt)
    }

    fn prepared(&self) -> MutexGuard<'_, HashMap<AttemptHandle, Prepared>> {
        self.prepared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn choose_and_resolve(&self, launch: &Launch) -> Result<ResolvedImage, ImageFailure> {
        // The tenant's name becomes part of paths in the cache.
        if !NameKind::Object.is_valid(&launch.params.labels.tenant) {
            return Err(Error::InvalidAssignment.into());
        }

        let reference = images::reference_of(launch).map_err(Error::from)?;
        let runtime = self.choose_runtime(launch, &reference).await?;
        let is_sandboxed = runtime == ContainerRuntime::Sandbox;

        let Resolution { digest, warning } = match &launch.params.image_digest {
            Some(digest) => Resolution::confirmed(digest.clone()),
            None => self.look_up(launch, &reference, runtime).await?,
        };

        let prepared = if is_sandboxed { Prepared::Sandbox(None) } else { Prepared::Engine };
        self.prepared().insert(launch.attempt, prepared);
        Ok(ResolvedImage { digest, runtime, warning })
    }

    /// Resolves a name once for all attempts of a run that ask at the same time.
    async fn look_up(
        &self,
        launch: &Launch,
        reference: &Reference,
        runtime: ContainerRuntime,
    ) -> Result<Resolution, ImageFailure> {
        let key = LookupKey {
            tenant: launch.params.labels.tenant.clone(),
            run: launch.params.labels.run,
            image: reference.to_string(),
            pull_secret: launch.params.container.pull_secret.clone(),
        };
        let resolve = || async {
            if runtime == ContainerRuntime::Sandbox {
                return Ok(self.resolve_for_sandbox(launch, reference).await?);
            }
            Ok(self.engine.resolve(launch, reference).await.map_err(Error::from)?)
        };

        self.lookups.get_or_insert(key, OnceCell::new()).get_or_init(resolve).await.clone()
    }

    /// Prefers the engine for a tenant with the `docker_engine` grant, and the sandbox for any other. If the preferred
    /// runtime cannot run the container, the other one does.
    async fn choose_runtime(
        &self,
        launch: &Launch,
        reference: &Reference,
    ) -> Result<ContainerRuntime, Error> {
        let has_grant = self.policy.docker_engine.tenants.includes(&launch.params.labels.tenant);
        let sandbox_obstacle = self.sandbox_obstacle()?.or_else(|| host_privilege(launch));
        if !has_grant && sandbox_obstacle.is_none() {
            return Ok(ContainerRuntime::Sandbox);
        }

        let engine_obstacle = if self.find_in_image_dir(launch, reference).await?.is_some() {
            Some("the image is in the node's `image_dir`; add it to the engine with `docker load`".to_owned())
        } else {
            self.engine.obstacle().await
        };
        match (engine_obstacle, sandbox_obstacle) {
            (None, _) if has_grant => Ok(ContainerRuntime::Engine),
            (_, None) => Ok(ContainerRuntime::Sandbox),
            (None, Some(_)) => Ok(ContainerRuntime::RestrictedEngine),
            (Some(engine), Some(sandbox)) => Err(Error::NoRuntime { sandbox, engine }),
        }
    }

    async fn resolve_for_sandbox(&self, launch: &Launch, reference: &Reference) -> Result<Resolution, Error> {
        Ok(match self.origin(launch, reference).await? {
            Origin::ImageDir(path) => {
                Resolution::confirmed(self.store.resolve_local(launch, reference, &path, None).await?)
            }
            Origin::Engine(id) => Resolution::from_engine(id, reference),
            Origin::Registry(access) => self.store.resolve(launch, reference, &access).await?,
        })
    }

    async fn pull_for_sandbox(&self, launch: &Launch) -> Result<UnpackedImage, Error> {
        let store = &self.store;
        let reference = &images::reference_of(launch)?;
        let digest = launch.params.image_digest.as_ref().ok_or(Error::InvalidAssignment)?;
        let name = &reference.with_digest(digest).map_err(images::Error::from)?;

        // Wait for any other pull of this image, after which it is in the cache.
        let _same_image = store.limits.acquire(&launch.params.labels.tenant, digest, 1).await;
        if let Some(image) = store.cached(launch, reference, digest).await {
            return Ok(image);
        }

        match self.origin(launch, reference).await? {
            Origin::Registry(access) => Ok(store.pull(launch, name, &access).await?),
            Origin::ImageDir(path) => {
                // The operator may have replaced the file since the name was resolved.
                let current_digest = store.resolve_local(launch, reference, &path, None).await?;
                if current_digest != *digest {
                    let changed =
                        images::Error::Changed { image: reference.to_string(), digest: digest.clone() };
                    return Err(changed.into());
                }
                Ok(store.import(launch, name, &path).await?)
            }
            Origin::Engine(id) => {
                let scratch = ScratchDir::create(launch, "export").map_err(images::Error::from)?;
                let archive = scratch.0.join("image.tar");
                self.engine.save(&id, &archive).await?;
                store.resolve_local(launch, reference, &archive, Some(digest)).await?;
                Ok(store.import(launch, name, &archive).await?)
            }
        }
    }

    /// Finds the source of an image: the node's `image_dir`, then the engine's local images, then its
    /// registry.
    async fn origin(&self, launch: &Launch, reference: &Reference) -> Result<Origin, Error> {
        if let Some(path) = self.find_in_image_dir(launch, reference).await? {
            return Ok(Origin::ImageDir(path));
        }

        // If the engine may have the image but cannot be asked, fail. Falling back to the registry could run
        // a different image that has the same name.
        let tenant = &launch.params.labels.tenant;
        let may_be_local = self.policy.docker_engine.tenants.includes(tenant)
            || self.policy.image_access(&reference.spellings(), tenant) == ImageAccess::Offered;
        if may_be_local
            && self.engine.may_have(reference).await
            && let Some(id) = self.engine.find_local(launch, reference).await?
        {
            return Ok(Origin::Engine(id));
        }

        let access = Access::check(&self.policy, &self.secrets, launch, reference).await?;
        Ok(Origin::Registry(Box::new(access)))
    }

    async fn find_in_image_dir(
        &self,
        launch: &Launch,
        reference: &Reference,
    ) -> Result<Option<PathBuf>, images::Error> {
        let policy = Arc::clone(&self.policy);
        let reference = reference.clone();
        let tenant = launch.params.labels.tenant.clone();
        spawn_blocking(move || local::find(&policy, &reference, &tenant))
            .await
            .expect("the blocking task does not panic")
    }
}

/// Returns why the sandbox can run no image on this node. Blocks.
fn probe(store: &Store, sandbox: &ExecExecutor) -> Option<Obstacle> {
    if let Some(obstacle) = sandbox.container_obstacle() {
        return Some(obstacle);
    }

    let cause = store.probe().err()?;
    if cause.kind == FailureKind::Node {
        return Some(Obstacle::Unknown(format!("it cannot mount a layer: {cause}")));
    }
    Some(Obstacle::Lacking(format!(
        "it cannot mount a layer ({cause}); that needs Linux 5.19, user namespaces, and a data directory on \
         ext4, XFS or Btrfs"
    )))
}

/// Names a requested privilege that rules out the sandbox, because it would have no effect in the sandbox's
/// user namespace.
fn host_privilege(launch: &Launch) -> Option<String> {
    let security = &launch.params.security;
    if security.privileged {
        return Some("the task is `privileged`".to_owned());
    }

    let capability =
        security.capabilities.iter().find(|name| !DEFAULT_CAPABILITIES.contains(&name.as_str()))?;
    Some(format!("the task requests the capability {capability}"))
}

impl ImageResolver for Resolver {
    fn resolve(&self, launch: Launch) -> BoxFuture<'static, Result<ResolvedImage, ImageFailure>> {
        let resolver = self.clone();
        Box::pin(async move { resolver.choose_and_resolve(&launch).await })
    }

    fn pull(&self, launch: Launch) -> BoxFuture<'static, Result<(), ImageFailure>> {
        let resolver = self.clone();
        Box::pin(async move {
            if !matches!(resolver.prepared().get(&launch.attempt), Some(Prepared::Sandbox(_))) {
                return Ok(());
            }

            let image = resolver.pull_for_sandbox(&launch).await?;
            if let Some(prepared) = resolver.prepared().get_mut(&launch.attempt) {
                *prepared = Prepared::Sandbox(Some(Box::new(image)));
            }
            Ok(())
        })
    }
}
