//! Agrees with the servers on the digest of a container's image (`docs/adr/0164`).

use berth_executors::executor::{ImageResolver, Launch, ResolvedImage};
use berth_proto::agent::PinImageRequest;
use berth_proto::agent::agents_client::AgentsClient;
use berth_types::model::ImageDigest;

use super::StartError;
use super::blobs::{BlobClient, Error, RESPONSE_TIMEOUT};

/// Resolves an attempt's image, and returns the digest that it must run. That is another node's if its report came first.
pub(super) async fn pin(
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
