//! The ports of a service whose instances run different versions (`docs/design/services.md#disruption-budget`).
//!
//! A port is open while any version that is running or wanted has it. Clients reach each instance on the port that
//! corresponds to it in that instance's own version.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::id::AttemptHandle;
use berth_types::job_spec::{JobSpec, Protocol, ServicePort};

use super::{Target, ports_of};
use crate::State;

/// A port that clients can use. If several have the same number, the first has it on the service's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoutedPort {
    pub spec: ServicePort,
    pub publish_leader: Option<u16>,
    pub publish_replicas: Option<u16>,
    /// The attempts whose versions have another name for the port, or `None` if they lack it.
    pub other_names: BTreeMap<AttemptHandle, Option<String>>,
}

impl From<&ServicePort> for RoutedPort {
    fn from(port: &ServicePort) -> RoutedPort {
        RoutedPort {
            spec: port.clone(),
            publish_leader: None,
            publish_replicas: None,
            other_names: BTreeMap::new(),
        }
    }
}

/// Returns the ports of these versions of a service. Where they disagree about a number, the first version decides.
pub(super) fn merge(state: &State, versions: &[&JobSpec], targets: &[Target]) -> Vec<RoutedPort> {
    let mut numbers = BTreeSet::new();
    let mut published = BTreeSet::new();
    let mut merged = Vec::new();

    for version in versions {
        let ports = version.instance_task().map(ports_of).unwrap_or_default();
        for port in ports {
            // A published number belongs to the first port that asks for it.
            let mut claim = |number: Option<&u16>| number.copied().filter(|number| published.insert(*number));
            let mut routed = RoutedPort::from(port);
            routed.spec.publish = claim(port.publish.as_ref());
            routed.publish_leader = claim(version.leader().and_then(|leader| leader.publish.get(&port.name)));
            routed.publish_replicas =
                claim(version.leader().and_then(|leader| leader.publish_replicas.get(&port.name)));

            let is_new_number = numbers.insert(port.port);
            let is_published =
                routed.spec.publish.or(routed.publish_leader).or(routed.publish_replicas).is_some();
            if !is_new_number && !is_published {
                continue;
            }

            for target in targets {
                let task = state.task_spec(state.step_of_attempt(target.attempt));
                let own = counterpart(port, ports, ports_of(task));
                if own.is_none_or(|own| own.name != port.name) {
                    routed.other_names.insert(target.attempt, own.map(|own| own.name.clone()));
                }

                // Forwarding whole connections works for both protocols.
                if target.ready && own.is_some_and(|own| own.protocol == Protocol::Tcp) {
                    routed.spec.protocol = Protocol::Tcp;
                }
            }
            merged.push(routed);
        }
    }
    merged
}

/// Finds the port of another version that stands for `port`, which is one of `siblings`. It has the same name, or it has been
/// renamed and has the same number or published port.
fn counterpart<'a>(
    port: &ServicePort,
    siblings: &[ServicePort],
    others: &'a [ServicePort],
) -> Option<&'a ServicePort> {
    let is_renamed = |other: &&ServicePort| {
        (other.port == port.port || (port.publish.is_some() && other.publish == port.publish))
            && siblings.iter().all(|sibling| sibling.name != other.name)
    };
    others.iter().find(|other| other.name == port.name).or_else(|| others.iter().find(is_renamed))
}
