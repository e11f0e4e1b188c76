//! Adds the capacity of the largest node to errors about amounts that no machine has.

use std::time::Duration;

use berth_spec::Code;

use crate::failure::Failure;
use crate::output::units;
use crate::session::Session;

/// How long to wait for the cluster. The error is printed without the addition if there is no answer.
const PATIENCE: Duration = Duration::from_secs(1);

/// Adds the capacity to errors about amounts, if a server answers.
pub(crate) async fn add(session: &Session, failures: &mut [Failure]) {
    let all = failures.iter_mut().filter_map(Failure::report_mut).flat_map(|report| &mut report.diagnostics);
    let amounts: Vec<_> = all.filter(|found| found.code == Code::AmountRange).collect();
    if amounts.is_empty() {
        return;
    }
    let Ok(client) = session.impatient_client(PATIENCE) else { return };
    let nodes = client.nodes().collect().await.unwrap_or_default();
    for found in amounts {
        let Some(name) = resource(found.code, &found.path) else { continue };
        let most = nodes.iter().filter_map(|node| node.facts.as_ref()?.capacity.get(name)).max();
        let most = most.map(|most| units::amount(name, *most));
        found.why.extend(most.map(|most| format!("the largest node of this cluster has {most} {name}")));
    }
}

/// The resource of an error about an amount; `None` for other errors.
fn resource(code: Code, path: &str) -> Option<&str> {
    let (_, field) = path.split_once(".resources.").filter(|_| code == Code::AmountRange)?;
    Some(if field == "memory_max" { "memory" } else { field })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_amounts_of_resources_are_compared_with_nodes() {
        assert_eq!(resource(Code::AmountRange, "tasks[3].resources.cpu"), Some("cpu"));
        assert_eq!(resource(Code::AmountRange, "tasks[3].resources.memory_max"), Some("memory"));
        assert_eq!(resource(Code::AmountRange, "tasks[3].count"), None);
        assert_eq!(resource(Code::NeverFits, "tasks[3].resources.cpu"), None);
    }
}
