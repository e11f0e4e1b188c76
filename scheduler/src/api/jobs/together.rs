//! Checks that several specs can be applied together, by registering them in order in a copy of the state. That covers
//! every limit and conflict that `apply` knows, such as a tenant's share of memory or two writers of one output.

use berth_planner::dry_run;
use berth_proto::convert::job_spec;
use berth_proto::v1::{self, ErrorCode, FieldViolation, Severity};
use berth_state::State;
use berth_types::code::Code;
use tonic::Status;

use super::for_feature_level;
use crate::api::authorize::Authorized;
use crate::api::lineage::facts;
use crate::api::{error_status, fill_if_empty, malformed};

/// Returns the error for the first spec that would be rejected, with its position as the path. A spec without a
/// tenant gets `tenant`.
pub(super) async fn first_violation(
    admitted: &Authorized<'_>,
    state: &State,
    tenant: &str,
    specs: Vec<v1::JobSpec>,
) -> Result<Option<FieldViolation>, Status> {
    let mut state = state.clone();
    for (position, mut spec) in specs.into_iter().enumerate() {
        fill_if_empty(&mut spec.tenant, tenant);
        if !admitted.caller_scope().includes(&spec.tenant) {
            let message = format!("tenant `{}` does not exist or is not visible to you", spec.tenant);
            return Err(error_status(ErrorCode::Denied, message));
        }

        let spec = job_spec::from_client(spec).map_err(|error| malformed(error.in_field("preceding")))?;
        let spec = for_feature_level(&state, spec);
        let facts = facts::resolve(&state, admitted.server.vault.as_deref(), &spec)?;
        if let Err(rejection) = dry_run::assume_applied(&mut state, &spec, facts) {
            return Ok(Some(FieldViolation {
                path: position.to_string(),
                code: Code::IllegalValue.to_string(),
                message: format!("cannot apply this job together with the others: {rejection}"),
                help: String::new(),
                severity: Severity::Error.into(),
            }));
        }

        // The tenant's other requests get their turn, and this one ends if its client has left.
        tokio::task::yield_now().await;
    }
    Ok(None)
}
