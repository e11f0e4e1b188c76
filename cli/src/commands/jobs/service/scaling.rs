//! Checks that a service reports the metric that it scales by. The values are not in the replicated state.

use berth_client::api::{ServiceInstanceState, ServiceView};
use berth_client::{Client, RunRef, time};
use berth_types::job_spec::ScaleTarget;

use crate::commands::jobs::job::registered_spec;

/// Returns a warning if the instance that has been ready longest is known to have no valid value for the metric.
pub(super) async fn missing_metric(client: &Client, service: &ServiceView) -> Option<String> {
    if service.scaling.is_empty() {
        return None;
    }

    let ready = service.instances.iter().filter(|instance| instance.state() == ServiceInstanceState::Ready);
    let instance = ready.min_by_key(|instance| time::timestamp_ms(instance.since))?;

    let job = Box::pin(client.job(&service.tenant, &service.name, 0)).await.ok()?;
    let spec = registered_spec(&job).ok()??.service?;
    let Some(ScaleTarget::Metric { name, .. }) = &spec.replicas.autoscaling()?.target else { return None };

    let usage = Box::pin(client.usage(Some(&RunRef::from(&instance.run)))).await.ok()?;
    if !usage.disconnected_nodes.is_empty() {
        return None;
    }

    let task = usage.tasks.first()?;
    let value = task.progress.as_ref().and_then(|progress| progress.metrics.get(name)?.parse::<f64>().ok());
    if value.is_some_and(|value| value.is_finite() && value >= 0.0) {
        return None;
    }

    Some(format!(
        "{} has not reported the metric `{name}`, so autoscaling cannot measure its load; send a non-negative \
         number through `BERTH_SOCK` (the `metrics` endpoint is not used for scaling)",
        instance.name
    ))
}
