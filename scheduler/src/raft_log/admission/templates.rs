//! Checks a job template against the children of its tenant.

use berth_proto::v1::{FieldViolation, Severity};
use berth_state::State;
use berth_state::apply::{Forecast, forecast_instances};
use berth_types::code::Code;
use berth_types::id::TenantHandle;
use berth_types::job_spec::JobSpec;

use super::violation;

const FIELD: &str = "for_each_tenant";
/// Maximum number of tenants that are named for each kind of warning.
const NAMED_MAX: usize = 10;

/// Problems with a child are warnings, so that one tenant cannot hold up a deployment to the others.
pub(super) fn violations(state: &State, tenant: TenantHandle, spec: &JobSpec) -> Vec<FieldViolation> {
    if let Err(error) = state.check_tenancy(tenant, spec) {
        return vec![violation("name".into(), Code::IllegalValue, error.to_string(), "", Severity::Error)];
    }
    let Some(children) = spec.for_each_tenant() else { return Vec::new() };

    let JobSpec { tenant: parent, name: job, .. } = spec;
    let mut warnings = Vec::new();
    let mut warn = |message: String, help: &str| {
        warnings.push(violation(FIELD.into(), Code::NotVisible, message, help, Severity::Warning));
    };

    if state.index().quotas.children(tenant).next().is_none() {
        let help = format!("add one with `berth tenant apply NAME --parent {parent}`");
        warn(format!("tenant `{parent}` has no children, so nothing will run"), &help);
    }

    let is_child =
        |name: &str| state.tenant_named(name).is_some_and(|child| state.tenant(child).parent == Some(tenant));
    let mut unknown = children.params.keys().chain(&children.except).filter(|name| !is_child(name));
    let help = "check the spelling, unless the tenant will be added later";
    for name in unknown.by_ref().take(NAMED_MAX) {
        warn(format!("tenant `{parent}` has no child `{name}`"), help);
    }
    let more = unknown.count();
    if more > 0 {
        warn(format!("{more} more names are not children of tenant `{parent}`"), help);
    }

    // If the template itself is rejected, another check or its submission says so.
    if let Ok(Forecast { blocked, unchecked }) = forecast_instances(state, spec) {
        for (child, error) in blocked.iter().take(NAMED_MAX) {
            let message = format!("`{}/{job}` is blocked: {error}", state.tenant(*child).name);
            warn(
                message,
                "the other tenants are not affected, and this one catches up when the cause is fixed",
            );
        }

        let help = format!("after applying the job, run `berth job show {parent}/{job}` to see every tenant");
        let more = blocked.len().saturating_sub(NAMED_MAX);
        if more > 0 {
            warn(format!("{more} more tenants are blocked"), &help);
        }
        if unchecked > 0 {
            warn(format!("{unchecked} tenants were not checked, because there are too many"), &help);
        }
    }
    warnings
}
