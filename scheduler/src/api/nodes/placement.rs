//! The `Placement` service: explains why tasks are waiting, and previews placements.

use berth_planner::dry_run;
use berth_proto::convert::job_spec;
use berth_proto::convert::status::from_rejection;
use berth_proto::v1;
use berth_proto::v1::placement_server::Placement;
use tonic::{Request, Response, Status};

use crate::api::authorize::fill_tenant;
use crate::api::lineage::facts;
use crate::api::runs::find_steps;
use crate::api::runs::list::{FoundRun, find_run_by_prefix};
use crate::api::{Api, invalid, malformed, render};
use crate::auth::Resource;
use crate::autoscaler::Provider;

#[tonic::async_trait]
impl Placement for Api {
    async fn why(&self, request: Request<v1::WhyRequest>) -> Result<Response<v1::WhyReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;
        let scope = admitted.caller_scope().clone();

        let FoundRun::Detailed(run) = find_run_by_prefix(&view.state, &request.run, admitted.scope())? else {
            return Ok(Response::new(v1::WhyReply::default()));
        };

        let steps = find_steps(&view.state, run, &request.task)?;
        let providers = Provider::valid_names(admitted.server.providers.as_deref());
        Ok(Response::new(render::why(&view.state, &scope, &providers, run, steps)))
    }

    async fn plan(&self, mut request: Request<v1::PlanRequest>) -> Result<Response<v1::PlanReply>, Status> {
        if request.get_ref().spec.is_some() {
            fill_tenant(&mut request, |request| &mut request.spec.get_or_insert_default().tenant);
        }
        let (admitted, request) = self.auth.admit(request, |request| {
            Resource::Tenant(request.spec.as_ref().map_or("", |spec| spec.tenant.as_str()))
        })?;

        let submitted = request.spec.ok_or_else(|| invalid("spec", "missing"))?;
        let spec = job_spec::from_client(submitted).map_err(|error| malformed(error.in_field("spec")))?;

        let view = admitted.read(request.stale_ok).await?;
        let scope = admitted.caller_scope().clone();
        let now = admitted.server.log.time().time;
        let providers = Provider::valid_names(admitted.server.providers.as_deref());
        let facts = facts::resolve(&view.state, admitted.server.vault.as_deref(), &spec)?;

        // A rejection is a result of the preview, so it does not fail the request.
        let reply = match dry_run::simulate_run(&view.state, spec, facts, now) {
            Ok((state, run)) => render::plan(&state, &scope, &providers, run),
            Err(rejection) => {
                v1::PlanReply { rejection: from_rejection(&rejection).message, ..Default::default() }
            }
        };
        Ok(Response::new(reply))
    }
}
