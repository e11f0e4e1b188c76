//! The `Pools` service.

use std::path::PathBuf;

use berth_proto::convert::pool;
use berth_proto::v1::pools_server::Pools;
use berth_proto::v1::{self, ErrorCode};
use berth_types::command::Command;
use tonic::{Request, Response, Status};

use crate::api::{Api, key, malformed, render, unknown};
use crate::auth::Resource;
use crate::autoscaler::Provider;

#[tonic::async_trait]
impl Pools for Api {
    async fn apply(
        &self,
        request: Request<v1::ApplyPoolRequest>,
    ) -> Result<Response<v1::ApplyPoolReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let spec = pool::from_proto(request.pool.unwrap_or_default());
        let spec = spec.map_err(|error| malformed(error.inside("pool")))?;
        let (index, _) = admitted.write(key(&request.key)?, Command::ApplyPool(spec)).await?;
        Ok(Response::new(v1::ApplyPoolReply { index }))
    }

    async fn list(
        &self,
        request: Request<v1::ListPoolsRequest>,
    ) -> Result<Response<v1::ListPoolsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(request.stale_ok).await?;
        let mut pools: Vec<_> = render::pools(&view.state).into_values().collect();
        for pool in &mut pools {
            check_provider(admitted.behind.providers.clone(), pool).await;
        }
        Ok(Response::new(v1::ListPoolsReply { pools, as_of_index: view.applied.index }))
    }

    async fn get(&self, request: Request<v1::GetPoolRequest>) -> Result<Response<v1::GetPoolReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(request.stale_ok).await?;
        let unknown = || unknown(ErrorCode::UnknownPool, format!("no pool `{}`", request.name));
        let mut pool = render::pools(&view.state).remove(request.name.as_str()).ok_or_else(unknown)?;
        pool.machines = render::machines(&view.state, &request.name);
        check_provider(admitted.behind.providers.clone(), &mut pool).await;
        Ok(Response::new(v1::GetPoolReply { pool: Some(pool), as_of_index: view.applied.index }))
    }

    async fn delete(
        &self,
        request: Request<v1::DeletePoolRequest>,
    ) -> Result<Response<v1::DeletePoolReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let (index, _) =
            admitted.write(key(&request.key)?, Command::DeletePool { pool: request.name }).await?;
        Ok(Response::new(v1::DeletePoolReply { index }))
    }
}

/// Notes it if this server cannot use the provider of a pool.
async fn check_provider(file: Option<PathBuf>, pool: &mut v1::PoolView) {
    if let Some(scaling) = pool.spec.as_ref().and_then(|spec| spec.scaling.as_ref())
        && let Err(trouble) = Provider::find(file, &scaling.provider).await
    {
        pool.trouble = Some(trouble);
    }
}
