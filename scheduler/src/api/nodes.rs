//! The `Nodes` service. Its submodules serve pools and placement explanations.

mod placement;
mod pools;

use berth_proto::convert::{binding, optional_duration};
use berth_proto::time;
use berth_proto::v1::nodes_server::Nodes;
use berth_proto::v1::{self, ErrorCode};
use berth_types::command::{Command, DrainRequest, IdentityChange, UpdateMask};
use berth_types::time::Millis;
use tonic::{Request, Response, Status};

use super::{Api, error_status, invalid, malformed, pagination, parse_idempotency_key, render};
use crate::auth::Resource;

#[tonic::async_trait]
impl Nodes for Api {
    async fn list(
        &self,
        request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(request.stale_ok).await?;

        let first = pagination::parse_name(&request.page_token)?;
        let (nodes, next_page_token) = pagination::paginate(
            view.state.index().nodes().range(first..),
            pagination::size(request.page_size),
            |(_, handle)| render::node(&view.state, **handle),
            |(name, _)| pagination::name_token(name),
        );
        Ok(Response::new(v1::ListNodesReply { nodes, next_page_token, as_of_index: view.applied.index }))
    }

    async fn get(&self, request: Request<v1::GetNodeRequest>) -> Result<Response<v1::GetNodeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let view = admitted.read(request.stale_ok).await?;

        let not_found = || error_status(ErrorCode::UnknownNode, format!("node `{}` not found", request.name));
        let handle = view.state.node_named(&request.name).ok_or_else(not_found)?;
        let node = Some(render::node(&view.state, handle));
        Ok(Response::new(v1::GetNodeReply { node, as_of_index: view.applied.index }))
    }

    async fn drain(
        &self,
        request: Request<v1::DrainNodeRequest>,
    ) -> Result<Response<v1::DrainNodeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let drain_request = parse_drain(request.stop_after, request.force)?;
        if request.cordon && drain_request.stop_after.is_some() {
            let message = "a cordon stops no tasks; omit `stop_after` and `force`";
            return Err(error_status(ErrorCode::Invalid, message));
        }

        let command = if request.cordon {
            Command::CordonNode { node: request.name }
        } else {
            Command::DrainNode { node: request.name, drain: Some(drain_request) }
        };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::DrainNodeReply { index }))
    }

    async fn undrain(
        &self,
        request: Request<v1::UndrainNodeRequest>,
    ) -> Result<Response<v1::UndrainNodeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let command = Command::DrainNode { node: request.name, drain: None };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::UndrainNodeReply { index }))
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let (index, _) =
            admitted.write(key, Command::RemoveNode { node: request.name, dead: request.dead }).await?;
        Ok(Response::new(v1::RemoveNodeReply { index }))
    }

    async fn admit(
        &self,
        request: Request<v1::AdmitNodeRequest>,
    ) -> Result<Response<v1::AdmitNodeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let (index, _) = admitted.write(key, Command::AdmitNode { node: request.name }).await?;
        Ok(Response::new(v1::AdmitNodeReply { index }))
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeNodeRequest>,
    ) -> Result<Response<v1::RevokeNodeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let command = Command::ChangeIdentity { node: request.name, change: IdentityChange::Revoke };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::RevokeNodeReply { index }))
    }

    async fn bind(
        &self,
        request: Request<v1::BindNodeRequest>,
    ) -> Result<Response<v1::BindNodeReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |_| Resource::Cluster)?;
        let key = parse_idempotency_key(&request.idempotency_key)?;
        let command = Command::ChangeIdentity { node: request.name.clone(), change: parse_bind(request)? };
        let (index, _) = admitted.write(key, command).await?;
        Ok(Response::new(v1::BindNodeReply { index }))
    }
}

/// Parses the options of a drain. By default, a forced drain stops the tasks at once.
pub(super) fn parse_drain(stop_after: Option<time::Duration>, force: bool) -> Result<DrainRequest, Status> {
    let stop_after = optional_duration(stop_after, "stop_after").map_err(malformed)?;
    Ok(DrainRequest { stop_after: stop_after.or(force.then_some(Millis(0))), force })
}

fn parse_bind(request: v1::BindNodeRequest) -> Result<IdentityChange, Status> {
    let has_mask = request.update_mask.as_ref().is_some_and(|mask| !mask.paths.is_empty());
    let is_update = has_mask || request.binding.is_some();
    if request.clear && is_update {
        return Err(invalid("clear", "cannot be set with `binding` or `update_mask`"));
    }
    if request.clear {
        return Ok(IdentityChange::Bind { binding: None, mask: UpdateMask::all() });
    }
    if !is_update {
        return Err(invalid("binding", "missing; to remove the binding, set `clear`"));
    }

    let values = request.binding.unwrap_or_default();
    let (binding, mask) = binding::update_from_proto(values, request.update_mask).map_err(malformed)?;
    Ok(IdentityChange::Bind { binding: Some(binding), mask })
}
