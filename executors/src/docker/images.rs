//! Finds the images that the engine runs, and decides who may run them (`docs/design/sandbox.md#access-to-the-engines-images`).
//!
//! All tenants share the engine's images, so having one is not enough to run it. An image comes from one of these:
//!
//! - It was built or loaded on the node, and the policy offers it or the engine to the tenant.
//! - The engine pulls it, for a tenant that the policy's `docker_engine` trusts with root on the node.
//! - For any other tenant, Berth pulls and verifies it, and the engine only `load`s it.
//!
//! `Lookup::resolve` turns a tag into a digest, which is then pinned for the whole run, so that all its tasks use the
//! same image even if the tag moves. `Lookup::find` fetches the image by that digest. Docker does not know who pulled
//! what, so the agent keeps a `PulledImage` record for each name.

use std::io;
use std::path::Path;
use std::sync::Mutex;

use berth_shim::image::{Credentials, Failure, FailureKind, ImageConfig};
use berth_shim::progress::{PROGRESS_FILE, Tracker, Update};
use berth_shim::record::FailureSource;
use berth_types::image_reference::{Reference, Registry};
use bollard::auth::DockerCredentials;
use bollard::models::ImageInspect;
use bollard::query_parameters::ExportImageOptions;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

use super::Shared;
use super::engine::{self, PullProgress};
use crate::executor::Launch;
use crate::images::access::{Access, login_address};
use crate::images::store::RETRY_DELAYS;
use crate::images::{self, Resolution, TenantLimits, helper};
use crate::policy::ImageAccess;
use gc::PulledImage;

pub(super) mod gc;
mod load;

/// Reasons that an image is unavailable. The messages are shown to users.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Engine(#[from] engine::Error),
    #[error(transparent)]
    Image(#[from] images::Error),
    #[error("cannot export the image from the Docker engine: {0}")]
    Export(#[from] io::Error),
    #[error("cannot read or write the record of a pulled image: {0}")]
    Record(#[source] io::Error),
}

impl Error {
    pub(crate) fn suspect(&self) -> FailureSource {
        match self {
            Error::Engine(error) => error.suspect(),
            Error::Image(error) => error.suspect(),
            Error::Export(_) | Error::Record(_) => FailureSource::Node,
        }
    }
}

/// Coordinates the pulls of all attempts.
#[derive(Debug, Default)]
pub(super) struct Pulls {
    pub(super) limits: TenantLimits,
    /// Held while a [`PulledImage`] is updated.
    pub(super) records: Mutex<()>,
}

/// The lookup of an image for one attempt.
pub(super) struct Lookup<'a> {
    pub(super) shared: &'a Shared,
    pub(super) launch: &'a Launch,
}

impl Lookup<'_> {
    /// Returns the digest that a name has at its registry, or the ID of a local image.
    pub(super) async fn resolve(&self, reference: &Reference) -> Result<Resolution, Error> {
        // An image without a record of a pull may be taken for a local build. So wait until any concurrent
        // pull of this name by the tenant has written its record.
        let _same_name = self.shared.pulls.limits.acquire(self.tenant(), &reference.to_string(), 1).await;
        if let Some(id) = self.local(reference).await?.and_then(|image| image.id) {
            return Ok(Resolution::from_engine(id, reference));
        }

        if !self.is_trusted() {
            return self.resolve_with_own_client(reference).await;
        }

        let error = match self.pull(reference).await {
            Ok((digest, _)) => return Ok(Resolution::confirmed(digest)),
            Err(error) => error,
        };

        // An earlier pull stands in only while the registry cannot be reached.
        let outage = match &error {
            Error::Image(images::Error::NotPulled { failure, .. })
                if failure.kind == FailureKind::Unreachable =>
            {
                failure.clone()
            }
            _ => return Err(error),
        };
        let (digest, _) = self.cached(&reference.to_string()).await?.ok_or(error)?;
        Ok(Resolution::from_cache(digest, &outage))
    }

    /// Returns the image that the attempt must run, and pulls it if necessary.
    pub(super) async fn find(&self) -> Result<ImageInspect, Error> {
        let reference = images::reference_of(self.launch)?;
        if let Some(image) = self.local(&reference).await? {
            return Ok(image);
        }

        let digest = match &self.launch.params.image_digest {
            Some(digest) => digest.clone(),
            None => self.resolve(&reference).await?.digest,
        };
        let name = reference.with_digest(&digest).map_err(images::Error::from)?;

        let _same_name = self.shared.pulls.limits.acquire(self.tenant(), &name.to_string(), 1).await;
        if !self.is_trusted() {
            return self.load(&name).await;
        }

        let (_, image) = match self.cached(&name.to_string()).await? {
            Some(found) => found,
            None => self.pull(&name).await?,
        };
        Ok(image)
    }

    /// Returns the image that was built or loaded on the node under this name, if the tenant may run it.
    ///
    /// If the run has pinned an image ID, and the name has since moved to another build, returns the pinned
    /// image.
    pub(super) async fn local(&self, reference: &Reference) -> Result<Option<ImageInspect>, Error> {
        // Not even a policy that offers all of the engine's images offers those of other tenants.
        if load::is_loaded_name(reference) {
            return Ok(None);
        }

        let Shared { config, engine, .. } = self.shared;
        let Some(image) = self.inspect(reference).await? else { return Ok(None) };
        let pulled = config.images.pulled(&reference.to_string()).map_err(Error::Record)?;
        if pulled.is_some_and(|pulled| Some(pulled.id) == image.id) {
            return Ok(None);
        }

        let may_run = match config.policy.image_access(&reference.spellings(), self.tenant()) {
            ImageAccess::Offered => true,
            // A pull would replace the image that the operator has provided.
            ImageAccess::Reserved => return Err(images::Error::Reserved(reference.to_string()).into()),
            ImageAccess::Unlisted => self.is_trusted() && !is_in_registry(&image, reference),
        };
        if !may_run {
            return Ok(None);
        }

        config.images.record_local(&reference.to_string());
        match &self.launch.params.image_digest {
            Some(id) if Some(id) != image.id.as_ref() && reference.with_digest(id).is_ok() => {
                Ok(engine.image(id).await?)
            }
            Some(_) | None => Ok(Some(image)),
        }
    }

    /// Returns the digest and the image that the tenant has pulled under this name before.
    async fn cached(&self, name: &str) -> Result<Option<(String, ImageInspect)>, Error> {
        let images = &self.shared.config.images;
        let Some(pulled) = images.pulled(name).map_err(Error::Record)? else { return Ok(None) };
        if !pulled.tenants.contains(&self.tenant_key()) {
            return Ok(None);
        }

        images.touch(name);
        Ok(self.shared.engine.image(&pulled.id).await?.map(|image| (pulled.digest, image)))
    }

    /// Updates the record of a name, and adds the tenant to it.
    fn record(
        &self,
        name: &str,
        is_public: bool,
        update: impl FnOnce(&mut PulledImage),
    ) -> Result<(), Error> {
        let images = &self.shared.config.images;
        let _records = self.shared.pulls.records.lock();
        let mut pulled = images.pulled(name).map_err(Error::Record)?.unwrap_or_default();

        update(&mut pulled);
        pulled.is_public |= is_public;
        pulled.tenants.insert(self.tenant_key());
        images.record_pull(name, &pulled).map_err(Error::Record)
    }

    /// Has the engine pull an image, and returns it with its digest.
    async fn pull(&self, reference: &Reference) -> Result<(String, ImageInspect), Error> {
        let access = &self.access(reference).await?;
        let (config, tenant, requested) =
            (&self.shared.config.images, self.tenant_key(), reference.to_string());
        let has_image = self.inspect(reference).await?.is_some();
        let had_image = if access.is_public {
            has_image
        } else {
            config.begin_pull(&tenant, &requested, has_image).map_err(Error::Record)?
        };

        let downloaded = self.download(reference, access).await;
        // From here on, the task reports its own progress.
        let _ = std::fs::remove_file(self.launch.dir.join(PROGRESS_FILE));
        if !has_image && matches!(downloaded, Err(Error::Image(_))) {
            config.end_pull(&tenant, &requested).map_err(Error::Record)?;
        }
        let reported_digest = downloaded?;

        let gone = || {
            images::Error::not_pulled(reference, Failure::other("it was removed immediately after the pull"))
        };
        let digest = match reported_digest {
            Some(digest) => digest,
            None => {
                let image = self.inspect(reference).await?.ok_or_else(gone)?;
                repository_digest(&image, reference).ok_or_else(gone)?
            }
        };

        // The tag may already have moved again.
        let by_digest = reference.with_digest(&digest).map_err(images::Error::from)?;
        let image = self.inspect(&by_digest).await?.ok_or_else(gone)?;

        // Record the pull under both names. An image that the engine had before Berth pulled it must stay.
        let earlier = config.pulled(&requested).map_err(Error::Record)?;
        let is_removable = !had_image || earlier.is_some_and(|earlier| earlier.is_removable);
        for name in [&by_digest, reference] {
            self.record(&name.to_string(), access.is_public, |pulled| {
                if pulled.digest == digest {
                    return;
                }
                *pulled = PulledImage {
                    id: image.id.clone().unwrap_or_default(),
                    digest: digest.clone(),
                    // An image has two names, but takes its space once.
                    bytes: if *name == by_digest { image.size.unwrap_or(0).unsigned_abs() } else { 0 },
                    is_removable,
                    ..PulledImage::default()
                };
            })?;
        }
        config.end_pull(&tenant, &requested).map_err(Error::Record)?;
        Ok((digest, image))
    }

    /// Has the engine pull an image. Returns its digest, if the engine reports that.
    async fn download(&self, reference: &Reference, access: &Access) -> Result<Option<String>, Error> {
        let engine = &self.shared.engine;
        let login = access.credentials.as_ref().map(|credentials| login(credentials, &reference.registry));

        let mut tracker = Tracker::default();
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            let on_progress = |progress: &PullProgress| {
                tracker.apply(Update::bytes(progress.bytes, progress.total, format!("pulling {reference}")));
                tracker.save(&self.launch.dir, false);
            };
            let error = match engine.pull(reference, login.clone(), on_progress).await {
                Ok(digest) => return Ok(digest),
                Err(_) if !engine.is_responsive().await => return Err(engine::Error::Unreachable.into()),
                Err(error) => error,
            };

            let failure = self.explain(&error, reference, access).await;
            if failure.kind == FailureKind::Denied {
                self.forget(reference)?;
            }

            let is_transient = failure.kind != FailureKind::Denied && !error.is_permanent();
            match delays.next() {
                Some(delay) if is_transient => sleep(delay).await,
                _ => return Err(images::Error::not_pulled(reference, failure).into()),
            }
        }
    }

    /// Finds out why a pull failed. The engine reports most causes only as text, so Berth asks the registry too.
    async fn explain(&self, error: &engine::Error, reference: &Reference, access: &Access) -> Failure {
        tracing::warn!(image = %reference, tenant = self.tenant(), %error, "cannot pull image");
        if error.is_not_found() {
            return Failure::new(FailureKind::Denied, error);
        }

        match helper::describe(&self.shared.store.program, access.source(reference), None).await {
            Err(own) if own.kind != FailureKind::Other => own,
            Ok(_) | Err(_) => Failure::other(error),
        }
    }

    /// Revokes the tenant's right to an earlier pull, after the registry has denied access. Otherwise,
    /// `resolve` would fall back to that pull during the registry's next outage.
    fn forget(&self, reference: &Reference) -> Result<(), Error> {
        let images = &self.shared.config.images;
        let _records = self.shared.pulls.records.lock();
        let Some(mut pulled) = images.pulled(&reference.to_string()).map_err(Error::Record)? else {
            return Ok(());
        };

        pulled.tenants.remove(&self.tenant_key());
        images.record_pull(&reference.to_string(), &pulled).map_err(Error::Record)
    }

    /// Returns the engine's image with exactly this name. Engines also match names against ID prefixes and
    /// search lists, so the result is checked.
    async fn inspect(&self, reference: &Reference) -> Result<Option<ImageInspect>, engine::Error> {
        let has_name = |image: &ImageInspect| {
            let mut names = image.repo_tags.iter().chain(&image.repo_digests).flatten();
            names.any(|name| name.parse::<Reference>().as_ref() == Ok(reference))
        };
        Ok(self.shared.engine.image(&reference.to_string()).await?.filter(has_name))
    }

    async fn access(&self, reference: &Reference) -> Result<Access, images::Error> {
        let config = &self.shared.config;
        Access::check(&config.policy, &config.secrets, self.launch, reference).await
    }

    /// Returns true if the policy trusts the tenant with the engine, and thus with root on the node.
    fn is_trusted(&self) -> bool {
        self.shared.config.policy.docker_engine.tenants.includes(self.tenant())
    }

    fn tenant_key(&self) -> String {
        self.launch.params.labels.tenant_key().to_string()
    }

    fn tenant(&self) -> &str {
        &self.launch.params.labels.tenant
    }
}

/// Writes an image to a file, like `docker save`.
pub(super) async fn save(engine: &engine::Engine, id: &str, path: &Path) -> Result<(), Error> {
    let mut file = tokio::fs::File::create(path).await?;
    let mut chunks = std::pin::pin!(engine.client()?.export_image(id, None::<ExportImageOptions>));
    while let Some(chunk) = engine::next_item(&mut chunks, "export the image").await? {
        file.write_all(&chunk).await?;
    }
    Ok(file.flush().await?)
}

/// Returns an image's defaults for its containers.
pub(super) fn defaults(config: bollard::models::ImageConfig) -> ImageConfig {
    ImageConfig {
        user: config.user.unwrap_or_default(),
        env: config.env.unwrap_or_default(),
        entrypoint: config.entrypoint.unwrap_or_default(),
        command: config.cmd.unwrap_or_default(),
        work_dir: config.working_dir.unwrap_or_default(),
        stop_signal: config.stop_signal.unwrap_or_default(),
        // The engine creates these itself.
        volumes: Vec::new(),
    }
}

/// Returns true if the image is known to have been pulled from the repository, or pushed to it. With containerd's
/// image store, which reports a descriptor, a local build has a repository digest too.
fn is_in_registry(image: &ImageInspect, reference: &Reference) -> bool {
    image.descriptor.is_none() && repository_digest(image, reference).is_some()
}

fn repository_digest(image: &ImageInspect, reference: &Reference) -> Option<String> {
    let mut names = image.repo_digests.iter().flatten().flat_map(|name| name.parse::<Reference>());
    let found = names.find(|name| reference.with_digest(name.version()).as_ref() == Ok(name))?;
    Some(found.version().to_owned())
}

fn login(credentials: &Credentials, registry: &Registry) -> DockerCredentials {
    let empty = DockerCredentials { serveraddress: Some(login_address(registry)), ..Default::default() };
    match credentials.clone() {
        Credentials::Password { username, password } => {
            DockerCredentials { username: Some(username), password: Some(password), ..empty }
        }
        Credentials::IdentityToken(token) => DockerCredentials { identitytoken: Some(token), ..empty },
    }
}
