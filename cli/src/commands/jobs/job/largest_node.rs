//! Adds the largest node's capacity to errors about out-of-range resource requests.

use std::time::Duration;

use berth_spec::Code;

use crate::failure::Failure;
use crate::output::units;
use crate::session::{Session, rights};

/// Timeout for looking up the nodes. If the cluster does not respond in time, the error is printed unchanged.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Adds the largest node's capacity to each error about a resource amount. Does nothing if no server
/// responds.
pub(crate) async fn annotate(session: &Session, failures: &mut [Failure]) {
    let all = failures.iter_mut().filter_map(Failure::report_mut).flat_map(|report| &mut report.diagnostics);
    let amounts: Vec<_> = all.filter(|diagnostic| diagnostic.code == Code::AmountRange).collect();
    if amounts.is_empty() {
        return;
    }

    let Ok(client) = session.client_with_timeout(TIMEOUT) else { return };
    if !rights::can_view_cluster(&client).await {
        return;
    }

    let nodes = client.nodes().collect().await.unwrap_or_default();
    for diagnostic in amounts {
        let Some(name) = resource(diagnostic.code, &diagnostic.path) else { continue };
        let largest = nodes.iter().filter_map(|node| node.facts.as_ref()?.capacity.get(name)).max();
        if let Some(largest) = largest {
            let amount = units::amount(name, *largest);
            diagnostic.why.push(format!("the largest node in this cluster has {amount} {name}"));
        }
    }
}

/// The resource that an out-of-range error refers to, or `None` for other errors.
fn resource(code: Code, path: &str) -> Option<&str> {
    if code != Code::AmountRange {
        return None;
    }

    let (_, field) = path.split_once(".resources.")?;
    Some(if field == "memory_max" { "memory" } else { field })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_resource_amounts_are_annotated() {
        assert_eq!(resource(Code::AmountRange, "tasks[3].resources.cpu"), Some("cpu"));
        assert_eq!(resource(Code::AmountRange, "tasks[3].resources.memory_max"), Some("memory"));
        assert_eq!(resource(Code::AmountRange, "tasks[3].count"), None);
        assert_eq!(resource(Code::NeverFits, "tasks[3].resources.cpu"), None);
    }
}
