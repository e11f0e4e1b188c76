//! The `Packs` service: serves log segments for backups.

use berth_proto::v1;
use berth_proto::v1::packs_server::Packs;
use tonic::{Request, Response, Status};

use crate::api::Api;
use crate::auth::Resource;

#[tonic::async_trait]
impl Packs for Api {
    async fn list(
        &self,
        request: Request<v1::ListPacksRequest>,
    ) -> Result<Response<v1::ListPacksReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        Ok(Response::new(admitted.behind.task_logs.offer.list(&request)))
    }

    async fn read(
        &self,
        request: Request<v1::ReadPackRequest>,
    ) -> Result<Response<v1::ReadPackReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        admitted.behind.task_logs.offer.read(request).await.map(Response::new)
    }
}
