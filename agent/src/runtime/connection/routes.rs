//! Receives the routes of services. Without a server, the node keeps the last ones.

use std::time::Duration;

use berth_proto::agent::RoutesRequest;
use berth_proto::agent::agents_client::AgentsClient;
use berth_proto::convert::assignment::MESSAGE_BYTES_MAX;
use tonic::Status;

use super::ConnectionContext;
use crate::network::{Routes, ServiceNetwork};
use crate::servers::ServerChannel;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs until it is dropped along with its connection.
pub(super) async fn follow(server: ServerChannel, context: &ConnectionContext) {
    let Some(network) = &context.network else { return };
    loop {
        if let Err(status) = receive(server.clone(), context.node.clone(), network).await {
            tracing::debug!(code = ?status.code(), reason = status.message(), "route stream failed");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn receive(server: ServerChannel, node: String, network: &ServiceNetwork) -> Result<(), Status> {
    let mut client = AgentsClient::new(server).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let mut updates = client.routes(RoutesRequest { node }).await?.into_inner();
    let mut routes = Routes::default();
    while let Some(update) = updates.message().await? {
        let is_complete = !update.more;
        routes.apply(update);
        if is_complete {
            network.set_routes(routes.clone());
        }
    }
    Ok(())
}
