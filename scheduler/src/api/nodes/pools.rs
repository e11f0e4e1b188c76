//! The `Pools` service.

use std::path::PathBuf;

use berth_daemon::tasks::with_causes;
use berth_proto::convert::pool;
use berth_proto::v1::pools_server::Pools;
use berth_proto::v1::{self, ErrorCode};
use berth_types::command::Command;
use tonic::{Request, Response, Status};

use crate::api::{Api, error_status, malformed, pagination, parse_idempotency_key, render};
use crate::auth::Resource;
use crate::autoscaler::Provider;

#[tonic::async_trait]
impl Pools for Api {
    async fn apply(
        &self,
        request: Request<v1::ApplyPoolRequest>,
    ) -> Result<Response<v1::ApplyPoolReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let (spec, mask) =
            pool::from_proto(request.pool.unwrap_or_default(), request.update_mask).map_err(malformed)?;
        let (index, _) = admitted
            .write(parse_idempotency_key(&request.idempotency_key)?, Command::ApplyPool { spec, mask })
            .await?;
        Ok(Response::new(v1::ApplyPoolReply { index }))
    }

    async fn list(
        &self,
        request: Request<v1::ListPoolsRequest>,
    ) -> Result<Response<v1::ListPoolsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(request.stale_ok).await?;
        let first = pagination::parse_name(&request.page_token)?;
        let (mut pools, next_page_token) = pagination::paginate(
            render::pools(&view.state).into_iter().filter(|(name, _)| *name >= first.as_str()),
            pagination::size(request.page_size),
            |(_, pool)| pool.clone(),
            |(name, _)| pagination::name_token(name),
        );
        for pool in &mut pools {
            check_provider(admitted.server.providers.clone(), pool).await;
        }
        Ok(Response::new(v1::ListPoolsReply { pools, next_page_token, as_of_index: view.applied.index }))
    }

    async fn get(&self, request: Request<v1::GetPoolRequest>) -> Result<Response<v1::GetPoolReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(request.stale_ok).await?;
        let not_found = || error_status(ErrorCode::UnknownPool, format!("pool `{}` not found", request.name));
        let mut pool = render::pools(&view.state).remove(request.name.as_str()).ok_or_else(not_found)?;
        pool.instances = render::instances(&view.state, &request.name);
        check_provider(admitted.server.providers.clone(), &mut pool).await;
        Ok(Response::new(v1::GetPoolReply { pool: Some(pool), as_of_index: view.applied.index }))
    }

    async fn delete(
        &self,
        request: Request<v1::DeletePoolRequest>,
    ) -> Result<Response<v1::DeletePoolReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let (index, _) = admitted
            .write(
                parse_idempotency_key(&request.idempotency_key)?,
                Command::DeletePool { pool: request.name },
            )
            .await?;
        Ok(Response::new(v1::DeletePoolReply { index }))
    }
}

/// Sets the pool's error if this server cannot use its provider.
async fn check_provider(file: Option<PathBuf>, pool: &mut v1::PoolView) {
    if let Some(scaling) = pool.spec.as_ref().and_then(|spec| spec.scaling.as_ref())
        && let Err(error) = Provider::find(file, &scaling.provider).await
    {
        pool.error = Some(with_causes(&error));
    }
}
