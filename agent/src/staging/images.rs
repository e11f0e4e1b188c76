//! Agrees with the servers on the digest of a container's image (`docs/design/sandbox.md#pinned-digests`).

use std::fs;

use berth_executors::executor::{ImageResolver, Launch, ResolvedImage};
use berth_proto::agent::PinImageRequest;
use berth_proto::agent::agents_client::AgentsClient;
use berth_types::model::ImageDigest;

use super::blobs::{BlobClient, Error, RESPONSE_TIMEOUT};
use super::{StartError, blocking};
use crate::journal::IMAGE_DIGEST;

/// Resolves an attempt's image, and returns the digest that it must run. That is another node's if its report came first.
///
/// The digest of a service is saved, so that a restart needs neither the servers nor the registry.
pub(super) async fn pin(
    servers: &BlobClient,
    resolver: &dyn ImageResolver,
    launch: &Launch,
) -> Result<ImageDigest, StartError> {
    if let Some(digest) = saved_digest(launch).await {
        let mut pinned = launch.clone();
        pinned.params.image_digest = Some(digest.to_string());
        resolver.resolve(pinned).await.map_err(StartError::Image)?;
        return Ok(digest);
    }

    let digest = agree(servers, resolver, launch).await?;
    if launch.params.service.is_some() {
        let path = launch.dir.join(IMAGE_DIGEST);
        let text = digest.to_string();
        blocking(move || fs::write(path, text).map_err(Error::Io)).await.map_err(StartError::Pin)?;
    }
    Ok(digest)
}

/// Returns the digest that an earlier process of the attempt has run.
async fn saved_digest(launch: &Launch) -> Option<ImageDigest> {
    if launch.restarts == 0 {
        return None;
    }

    let path = launch.dir.join(IMAGE_DIGEST);
    match blocking(move || fs::read_to_string(path).map_err(Error::Io)).await {
        Ok(text) => text.parse().ok(),
        Err(error) => {
            tracing::debug!(%error, "cannot read the saved digest; asking the servers");
            None
        }
    }
}

/// Proposes the digest that this node has resolved, and returns the one that the servers have recorded.
async fn agree(
    servers: &BlobClient,
    resolver: &dyn ImageResolver,
    launch: &Launch,
) -> Result<ImageDigest, StartError> {
    let ResolvedImage { digest, runtime, warning } =
        resolver.resolve(launch.clone()).await.map_err(StartError::Image)?;

    let request =
        PinImageRequest { attempt: launch.attempt.0, digest, runtime: runtime.as_str().to_owned(), warning };
    let send = |channel, request| async move { AgentsClient::new(channel).pin_image(request).await };
    let reply = servers.call(&request, RESPONSE_TIMEOUT, send).await.map_err(StartError::Pin)?;

    // The digest becomes a part of URLs and file names.
    reply
        .digest
        .parse()
        .map_err(|_| StartError::Pin(Error::Refused("the server sent an invalid digest".to_owned())))
}
