//! The `LogSegments` service: serves log segments for backups.

use berth_proto::internal;
use berth_proto::internal::log_segments_server::LogSegments;
use tonic::{Request, Response, Status};

use crate::api::Api;
use crate::auth::Resource;

#[tonic::async_trait]
impl LogSegments for Api {
    async fn list(
        &self,
        request: Request<internal::ListSegmentsRequest>,
    ) -> Result<Response<internal::ListSegmentsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        Ok(Response::new(admitted.server.task_logs.segment_source.list(&request)))
    }

    async fn read(
        &self,
        request: Request<internal::ReadSegmentRequest>,
    ) -> Result<Response<internal::ReadSegmentReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        admitted.server.task_logs.segment_source.read(request).await.map(Response::new)
    }
}
