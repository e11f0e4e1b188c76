use berth_core::command::Command;
use berth_proto::convert::pool;
use berth_proto::convert::status::of_invalid;
use berth_proto::v1::pools_server::Pools;
use berth_proto::v1::{self, ErrorCode};
use tonic::{Request, Response, Status};

use super::{Api, failed, key, render, unknown};
use crate::access::{Resource, Scope};
use crate::scaler::Provider;

#[tonic::async_trait]
impl Pools for Api {
    async fn apply(
        &self,
        request: Request<v1::ApplyPoolRequest>,
    ) -> Result<Response<v1::ApplyPoolReply>, Status> {
        let (admitted, request) = self.gate.admit(request, |_| Resource::Cluster)?;
        let spec = pool::from_proto(request.pool.unwrap_or_default());
        let spec = spec.map_err(|error| failed(&of_invalid(&error.inside("pool"))))?;
        let (index, _) = admitted.write(key(&request.key)?, Command::ApplyPool(spec)).await?;
        Ok(Response::new(v1::ApplyPoolReply { index }))
    }

    async fn list(
        &self,
        request: Request<v1::ListPoolsRequest>,
    ) -> Result<Response<v1::ListPoolsReply>, Status> {
        let (admitted, request) = self.gate.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(request.stale_ok).await?;
        let pools = render::pools(&view.state).into_values().collect();
        Ok(Response::new(v1::ListPoolsReply { pools, as_of_index: view.applied.index }))
    }

    async fn get(&self, request: Request<v1::GetPoolRequest>) -> Result<Response<v1::GetPoolReply>, Status> {
        let (admitted, request) = self.gate.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(request.stale_ok).await?;
        let unknown = || unknown(ErrorCode::UnknownPool, format!("no pool `{}`", request.name));
        let mut pool = render::pools(&view.state).remove(request.name.as_str()).ok_or_else(unknown)?;
        pool.machines = render::machines(&view.state, &request.name);
        if let Some(scaling) = pool.spec.as_ref().and_then(|spec| spec.scaling.as_ref()) {
            pool.trouble = Provider::find(admitted.behind.providers.clone(), &scaling.provider).await.err();
        }
        if !matches!(admitted.scope(), Scope::Everything) {
            // What a provider prints may name accounts and files of the operators.
            let errors = pool.machines.iter_mut().filter_map(|machine| machine.error.as_mut());
            for error in errors.chain(&mut pool.trouble) {
                "the provider has failed; an operator sees why".clone_into(error);
            }
        }
        Ok(Response::new(v1::GetPoolReply { pool: Some(pool), as_of_index: view.applied.index }))
    }

    async fn delete(
        &self,
        request: Request<v1::DeletePoolRequest>,
    ) -> Result<Response<v1::DeletePoolReply>, Status> {
        let (admitted, request) = self.gate.admit(request, |_| Resource::Cluster)?;
        let (index, _) =
            admitted.write(key(&request.key)?, Command::DeletePool { pool: request.name }).await?;
        Ok(Response::new(v1::DeletePoolReply { index }))
    }
}
