//! What the choice of a runtime needs from the Docker executor, before an attempt is passed to either.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_types::image_reference::Reference;
use tokio::sync::watch;
use tokio::time::timeout;

use super::images::{self, Error, Lookup};
use super::{Shared, engine};
use crate::executor::{Health, Launch};
use crate::images::Resolution;
use crate::images::store::Store;

/// How long an attempt waits for an engine that is restarting, or for its first health check.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub(crate) struct EngineHandle {
    pub(super) shared: Arc<Shared>,
    pub(super) health: watch::Receiver<Health>,
}

impl EngineHandle {
    pub(crate) fn health(&self) -> Health {
        self.health.borrow().clone()
    }

    /// Returns the node's client for registries, which both runtimes share.
    pub(crate) fn store(&self) -> Arc<Store> {
        Arc::clone(&self.shared.store)
    }

    /// Returns why the engine cannot run containers, or `None` if it can.
    pub(crate) async fn obstacle(&self) -> Option<String> {
        let is_settled = |health: &Health| match health {
            Health::Ready { .. } => true,
            Health::Unavailable { .. } => {
                *health != super::unprobed(&self.shared.host) && !self.has_ever_responded()
            }
        };
        let _ = timeout(RESTART_TIMEOUT, self.health.clone().wait_for(is_settled)).await;

        match self.health() {
            Health::Ready { .. } => None,
            Health::Unavailable { reason } => Some(reason),
        }
    }

    /// Returns false if the node has no engine, and never had an image of this name in one.
    pub(crate) async fn may_have(&self, reference: &Reference) -> bool {
        self.obstacle().await.is_none()
            || self.has_ever_responded()
            || self.shared.config.images.was_local(&reference.to_string())
    }

    fn has_ever_responded(&self) -> bool {
        self.shared.engine.has_ever_responded()
    }

    /// See [`Lookup::resolve`].
    pub(crate) async fn resolve(&self, launch: &Launch, reference: &Reference) -> Result<Resolution, Error> {
        let resolved = Box::pin(Lookup { shared: &self.shared, launch }.resolve(reference)).await;
        self.detect_outage(resolved).await
    }

    /// Returns the ID of the image that [`Lookup::local`] finds.
    pub(crate) async fn find_local(
        &self,
        launch: &Launch,
        reference: &Reference,
    ) -> Result<Option<String>, Error> {
        let found = Lookup { shared: &self.shared, launch }.local(reference).await;
        Ok(self.detect_outage(found).await?.and_then(|image| image.id))
    }

    /// See [`images::save`].
    pub(crate) async fn save(&self, id: &str, path: &Path) -> Result<(), Error> {
        self.detect_outage(images::save(&self.shared.engine, id, path).await).await
    }

    /// Replaces the error of a call if the engine has died since its last health check, so that the task is placed again.
    async fn detect_outage<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        let is_suspect = matches!(&result, Err(Error::Engine(error)) if error.is_unanswered());
        if !is_suspect || self.shared.engine.is_responsive().await {
            return result;
        }

        // The task's next attempt must not find an engine that still counts as ready.
        let is_down = |health: &Health| matches!(health, Health::Unavailable { .. });
        let _ = timeout(RESTART_TIMEOUT, self.health.clone().wait_for(is_down)).await;
        Err(engine::Error::Unreachable.into())
    }
}
