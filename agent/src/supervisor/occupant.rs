//! Keeps a node without a sandbox to one tenant (`docs/design/sandbox.md#nodes-without-a-sandbox`).
//!
//! Its `exec` tasks have all rights of the agent's user, so they could read what other tenants' tasks and containers
//! keep on the node, also after those have ended. Every node tracks its occupant, because a host can lose its sandbox.

use std::collections::BTreeSet;

use berth_types::assignment::TenantKey;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{Isolation, NodeFacts, Occupant};

use super::{Output, Supervisor};
use crate::effect::Effect;
use crate::protocol::Launch;

const OCCUPIED: &str = "the node has no sandbox, and has run the tasks of another tenant; ask an operator for a node \
                        with a sandbox";

impl Supervisor {
    /// Returns why the launch's tenant may not use the node.
    pub(super) fn occupant_rejection(&self, launch: &Launch) -> Option<&'static str> {
        let occupant = self.config.facts.occupant()?;
        (!occupant.admits(launch.labels.tenant_id)).then_some(OCCUPIED)
    }

    pub(super) fn occupy(&mut self, launch: &Launch) {
        self.set_occupant(self.occupant.with(launch.labels.tenant_id));
    }

    /// Opens the node to any tenant if its occupant is among those whose files are gone.
    pub(super) fn vacate(&mut self, erased: &BTreeSet<TenantKey>, out: &mut Vec<Output>) {
        if erased.iter().any(|tenant| self.occupant == Occupant::Tenant(tenant.id)) {
            out.push(Output::Effect(Effect::Vacate));
            self.set_occupant(Occupant::Nobody);
        }
    }

    /// Adds the occupant to the facts of a node that cannot isolate tenants, unless its policy accepts that.
    pub(super) fn with_occupant(&self, mut facts: NodeFacts) -> NodeFacts {
        let exec = facts.executors.get(&ExecutorKind::Exec);
        let is_exposed =
            exec.is_some_and(|status| status.ready && status.missing.contains(&Isolation::Sandbox));
        if is_exposed && !self.config.no_sandbox {
            facts.attributes.insert(Occupant::ATTRIBUTE.to_owned(), self.occupant.to_string());
        }
        facts
    }

    fn set_occupant(&mut self, occupant: Occupant) {
        if self.occupant == occupant {
            return;
        }

        self.occupant = occupant;
        self.set_facts(self.config.facts.clone());
    }
}
