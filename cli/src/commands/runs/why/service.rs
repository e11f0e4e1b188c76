//! `berth why SERVICE`: explains a failed update, and why instances are not ready.

use berth_client::Client;
use berth_client::api::{RolloutState, ServiceInstanceState};
use berth_spec::escape;
use serde_json::json;

use crate::commands::jobs::service::{Selection, failure_output};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::{json, view};

pub(super) async fn explain(
    session: &Session,
    client: &Client,
    selection: &Selection,
) -> Result<Exit, Failure> {
    let service = &selection.service;

    // An update concerns the whole service, so it is left out when one instance is selected.
    let update = if selection.index.is_none() {
        service.update.as_ref().filter(|update| update.state() != RolloutState::Done)
    } else {
        None
    };

    let mut instances: Vec<_> = selection.instances().collect();
    if selection.index.is_none() {
        instances.retain(|instance| {
            instance.state() != ServiceInstanceState::Ready
                || !instance.replaced.is_empty()
                || instance.last_failure.is_some()
        });
    } else if instances.is_empty() {
        instances.push(selection.choose()?);
    }

    let mut lines = vec![view::service::status(service)];
    lines.extend(update.map(view::service::update));
    lines.extend(instances.iter().copied().map(view::service::instance));

    // Instances usually fail and wait for the same reason, so one example of each is enough.
    let crashed = instances
        .iter()
        .filter(|instance| instance.last_failure.is_some())
        .min_by_key(|instance| instance.state() == ServiceInstanceState::Ready);
    let failure =
        crashed.and_then(|instance| instance.last_failure.as_ref()).or_else(|| update?.failure.as_ref());

    let mut output = Vec::new();
    if let Some(failure) = failure {
        if let Some(instance) = crashed {
            lines.push(format!("last failure of {}: {}", instance.name, failure.reason));
        }
        output = failure_output(client, service, failure).await;
        lines.extend(output.iter().map(|line| format!("  {line}")));
    }

    lines.extend(service.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines.extend(view::service::next_step(service));

    let waiting = instances.iter().find(|instance| instance.state() == ServiceInstanceState::Waiting);
    let placement = match waiting {
        Some(waiting) => Some(client.why(&waiting.run, None).await?),
        None => None,
    };

    let text = || {
        let placement = placement.iter().map(|why| format!("\n{}", view::why::why(why, false)));
        lines.iter().map(|line| escape(line) + "\n").chain(placement).collect()
    };
    let json = || {
        let placement = placement.as_ref().map(json::render);
        json!({ "service": json::render(service), "failure_output": output, "placement": placement })
    };
    session.output.data(text, json)
}
