//! Gets images onto a node (`docs/design/sandbox.md#unpacking-layers`).
//!
//! `access` decides whether and how a tenant may contact a registry, with `credentials`. The `store` then fetches the
//! image, for the sandbox or for the restricted engine. It runs unprivileged `helper` processes, and keeps their results
//! in the `cache`. `local` finds the images in the operator's directory.

use std::collections::HashMap;
use std::hash::Hash;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use berth_shim::image::{Failure, FailureKind};
use berth_shim::record::FailureSource;
use berth_types::image_reference::{self, Reference, Registry};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::executor::{Launch, Program};
use crate::secrets::SecretError;
pub use cache::{CacheEntry, cache_entries, release_cache_entry};

pub(crate) mod access;
mod cache;
mod credentials;
pub(crate) mod helper;
pub(crate) mod local;
pub(crate) mod store;

/// Reasons that an image is unavailable. The messages are shown to users.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot use the task's image: {0}; use a name such as `registry.example.com/team/app:1.2`")]
    Invalid(#[from] image_reference::Error),
    #[error("cannot use image `{0}`: this node's policy offers it only to other tenants")]
    Reserved(String),
    #[error(
        "cannot pull from registry {0}: this node allows only the registries in its policy; an operator can add it to \
         `registries` there"
    )]
    NotListed(Registry),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Credentials(#[from] credentials::Error),
    #[error("cannot pull image `{image}`: {failure}{}", remedy(failure.kind))]
    NotPulled { image: String, failure: Failure },
    #[error(
        "cannot use image `{image}`: the run started with {digest}, which this node does not have; use `berth run \
         retry --current` for the present image"
    )]
    Changed { image: String, digest: String },
    #[error("cannot update the node's cache of images: {0}")]
    Cache(#[from] io::Error),
    #[error("cannot {what}: {source}")]
    Host { what: &'static str, source: io::Error },
}

fn remedy(kind: FailureKind) -> &'static str {
    match kind {
        FailureKind::Denied => {
            "; check its name; a private image needs a `pull_secret`, and one that was built on the node needs an \
             entry under `images` in its policy"
        }
        FailureKind::TooLarge => {
            "; use a smaller image, or ask an operator for more disk space or `image_cache_size`"
        }
        FailureKind::Unreachable | FailureKind::Abandoned | FailureKind::Node | FailureKind::Other => "",
    }
}

impl Error {
    pub(crate) fn not_pulled(reference: &Reference, failure: Failure) -> Error {
        Error::NotPulled { image: reference.to_string(), failure }
    }

    pub(crate) fn suspect(&self) -> FailureSource {
        match self {
            Error::Secret(error) => error.suspect(),
            Error::Credentials(error) => error.suspect(),
            Error::NotPulled { failure, .. } if failure.kind == FailureKind::Node => FailureSource::Node,
            Error::Invalid(_) => FailureSource::Task,
            Error::Reserved(_) | Error::NotListed(_) | Error::NotPulled { .. } | Error::Changed { .. } => {
                FailureSource::MissingProgram
            }
            Error::Cache(_) | Error::Host { .. } => FailureSource::Node,
        }
    }
}

/// What an image's name currently stands for.
#[derive(Debug, Clone)]
pub(crate) struct Resolution {
    pub(crate) digest: String,
    pub(crate) warning: Option<String>,
}

impl Resolution {
    pub(crate) fn confirmed(digest: String) -> Resolution {
        Resolution { digest, warning: None }
    }

    /// The result for an image that was built, loaded or pulled by hand. Warns if its name suggests a registry.
    pub(crate) fn from_engine(id: String, reference: &Reference) -> Resolution {
        let registry = &reference.registry;
        let warning =
            format!("the node's Docker engine has its own image of this name, so {registry} was not asked");
        Resolution { digest: id, warning: (!registry.is_docker_hub()).then_some(warning) }
    }

    pub(crate) fn from_cache(digest: String, outage: &Failure) -> Resolution {
        let warning = format!("the registry is unreachable, so the node's cached image was used ({outage})");
        Resolution { digest, warning: Some(warning) }
    }
}

/// Returns the name of a container task's image.
pub(crate) fn reference_of(launch: &Launch) -> Result<Reference, Error> {
    let Program::Container { image, .. } = &launch.params.program else {
        return Err(image_reference::Error::Repository.into());
    };
    Ok(image.parse()?)
}

/// Limits how many of a tenant's attempts do the same thing at once. No tenant waits for one outside its group.
#[derive(Debug, Default)]
pub(crate) struct TenantLimits(InUse<(String, String), Semaphore>);

impl TenantLimits {
    /// Waits until fewer than `limit` permits for this tenant and activity exist.
    pub(crate) async fn acquire(&self, tenant: &str, activity: &str, limit: usize) -> OwnedSemaphorePermit {
        let semaphore = self.0.get_or_insert((tenant.to_owned(), activity.to_owned()), Semaphore::new(limit));
        semaphore.acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Like [`TenantLimits::acquire`], where the tenant's group has `limit` permits, and each member a part of those.
    pub(crate) async fn acquire_share(
        &self,
        tenant: &str,
        activity: &str,
        limit: usize,
    ) -> Vec<OwnedSemaphorePermit> {
        let mut limits =
            Vec::from_iter(berth_shares::fixed_limits(berth_shares::name_in(tenant), limit as u64));

        // The innermost comes first, so that a member's backlog holds none of its siblings' permits.
        let mut permits = Vec::new();
        while let Some((group, part)) = limits.pop() {
            permits.push(self.acquire(group, activity, usize::try_from(part).unwrap_or(limit)).await);
        }
        permits
    }
}

/// A map whose values exist only while somebody uses them.
#[derive(Debug)]
pub(crate) struct InUse<K, V>(Mutex<HashMap<K, Weak<V>>>);

impl<K, V> Default for InUse<K, V> {
    fn default() -> Self {
        InUse(Mutex::default())
    }
}

impl<K: Eq + Hash, V> InUse<K, V> {
    pub(crate) fn get_or_insert(&self, key: K, new: V) -> Arc<V> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, value| value.strong_count() > 0);

        let known = all.entry(key).or_default();
        let value = known.upgrade().unwrap_or_else(|| Arc::new(new));
        *known = Arc::downgrade(&value);
        value
    }
}
