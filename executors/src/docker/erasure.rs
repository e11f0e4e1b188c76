//! Removes the containers of erased tenants from the engine, and the images that no other tenant has pulled.
//!
//! Erasure is the removal of a deleted tenant's data from every node. Containers name their tenant in a
//! label. Docker's images are shared, so the agent keeps a record for each name that it has pulled, with the
//! tenants that use it. An image is removed if only erased tenants use it under any name, unless it was on
//! the node before the agent pulled it. Otherwise, the erased tenants are only dropped from its records.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use berth_types::assignment::TenantKey;
use bollard::models::ImageInspect;
use futures_util::future::BoxFuture;

use super::images::gc::PulledImage;
use super::ownership::{self, Owners};
use super::{EngineHandle, Shared, container, engine};
use crate::executor::{BoxError, Eraser};

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("cannot reach the Docker engine; start it, or delete {} if it has been uninstalled", .0.display())]
    Unreachable(PathBuf),
    #[error(transparent)]
    Engine(#[from] engine::Error),
    #[error("cannot update the records of pulled images: {0}")]
    Records(#[from] io::Error),
}

impl Eraser for EngineHandle {
    fn erase(&self, tenants: BTreeSet<TenantKey>) -> BoxFuture<'static, Result<(), BoxError>> {
        let shared = Arc::clone(&self.shared);
        let erased: BTreeSet<String> = tenants.iter().map(TenantKey::to_string).collect();
        Box::pin(async move { erase(&shared, &erased).await.map_err(BoxError::from) })
    }
}

async fn erase(shared: &Shared, erased: &BTreeSet<String>) -> Result<(), Error> {
    if let Some(records) = &shared.config.images.dir {
        // The image of every container is recorded, so a node without records has never used an engine.
        if !records.try_exists()? {
            return Ok(());
        }
        shared.engine.client().map_err(|_| Error::Unreachable(records.clone()))?;
    }

    // A failure does not keep the rest from being removed.
    let containers = Box::pin(remove_containers(shared, erased)).await;
    let images = Box::pin(remove_images(shared, erased)).await;
    ownership::restore_ownership(&shared.engine, &shared.config.trash, Owners::All).await;
    containers.and(images)
}

async fn remove_containers(shared: &Shared, erased: &BTreeSet<String>) -> Result<(), Error> {
    let mut result = Ok(());
    for listed in shared.engine.list(&container::agent_labels(&shared.config)).await? {
        let owner = listed.labels.as_ref().and_then(|labels| labels.get(container::OWNER_LABEL));
        if owner.is_some_and(|owner| erased.contains(owner))
            && let Some(name) = container::listed_name(&listed)
        {
            let removed = shared.engine.remove(&name).await;
            result = result.and(removed);
        }
    }
    result.map_err(Error::Engine)
}

async fn remove_images(shared: &Shared, erased: &BTreeSet<String>) -> Result<(), Error> {
    let records = shared.config.images.records()?;

    // Removing the last tag of an image also removes it for a tenant that has pulled it by its digest.
    let mut needed = BTreeSet::new();
    for (_, pulled) in &records {
        if !pulled.tenants.is_subset(erased) {
            needed.insert(pulled.id.clone());
        }
    }

    let mut result = Ok(());
    for (name, pulled) in records {
        let is_unused = pulled.is_removable && !needed.contains(&pulled.id);
        let removed = if is_unused { remove_image(shared, &name, &pulled).await } else { Ok(false) };
        let updated =
            removed.and_then(|is_gone| update_record(shared, &name, erased, is_gone).map_err(Error::Records));
        result = result.and(updated);
    }

    for tenant in erased {
        result = result.and(remove_unrecorded_images(shared, tenant, &needed).await);
    }
    result
}

/// Removes the private images whose pull a tenant has begun, but which a crash or a full disk has kept from being recorded.
async fn remove_unrecorded_images(
    shared: &Shared,
    tenant: &str,
    needed: &BTreeSet<String>,
) -> Result<(), Error> {
    for name in shared.config.images.begun_pulls(tenant)? {
        // An image that the operator has built or loaded under that name since has no digest of a registry.
        let is_pulled =
            |image: &ImageInspect| image.repo_digests.as_ref().is_some_and(|digests| !digests.is_empty());
        let id = shared.engine.image(&name).await?.filter(is_pulled).and_then(|image| image.id);
        if id.is_some_and(|id| !needed.contains(&id)) {
            shared.engine.remove_image(&name).await?;
        }
    }
    Ok(shared.config.images.forget_begun_pulls(tenant)?)
}

/// Removes a pulled image. Returns true if the engine no longer has it under this name.
///
/// Returns false if the engine refuses, because another container or image depends on it. For an erased
/// tenant's private image, that is an error instead.
async fn remove_image(shared: &Shared, name: &str, pulled: &PulledImage) -> Result<bool, Error> {
    // The operator may have given the name to another image.
    let current_id = shared.engine.image(name).await?.and_then(|image| image.id);
    if current_id.as_deref() != Some(pulled.id.as_str()) {
        return Ok(true);
    }

    let may_stay = pulled.is_public || pulled.tenants.is_empty();
    match shared.engine.remove_image(name).await {
        Ok(()) => Ok(true),
        Err(engine::Error::Refused { status: 409, .. }) if may_stay => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Drops the erased tenants from an image's record, or deletes the record if the image `is_gone` and no other
/// tenant is listed.
fn update_record(shared: &Shared, name: &str, erased: &BTreeSet<String>, is_gone: bool) -> io::Result<()> {
    let images = &shared.config.images;
    let _records = shared.pulls.records.lock();

    // Another tenant may have pulled the image in the meantime.
    let Some(mut pulled) = images.pulled(name)? else { return Ok(()) };
    if is_gone && pulled.tenants.is_subset(erased) {
        return images.remove_record(name);
    }
    if pulled.tenants.is_disjoint(erased) {
        return Ok(());
    }

    pulled.tenants.retain(|tenant| !erased.contains(tenant));
    images.write_record(name, &pulled)
}
