//! The logs of tasks for a backup.

use berth_proto::v1;
use berth_proto::v1::packs_server::Packs;
use tonic::{Request, Response, Status};

use super::Api;
use crate::access::Resource;

#[tonic::async_trait]
impl Packs for Api {
    async fn list(
        &self,
        request: Request<v1::ListPacksRequest>,
    ) -> Result<Response<v1::ListPacksReply>, Status> {
        let (admitted, request) = self.gate.admit(request, |_| Resource::Cluster)?;
        Ok(Response::new(admitted.behind.log_store.offer.list(&request)))
    }

    async fn read(
        &self,
        request: Request<v1::ReadPackRequest>,
    ) -> Result<Response<v1::ReadPackReply>, Status> {
        let (admitted, request) = self.gate.admit(request, |_| Resource::Cluster)?;
        admitted.behind.log_store.offer.read(request).await.map(Response::new)
    }
}
