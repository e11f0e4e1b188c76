//! Chooses nodes for waiting tasks: fair between tenants, best fit among nodes.
//!
//! ```text
//!   State ──> Planner: demand by (tenant, class, pin) ─┐
//!                      rooms ordered by fit per class ─┴─> pass ──> Vec<Placement>
//!   Problem ─────────────── plan ──────────────────────────┘        (to be proposed)
//! ```
//! Tasks that ask for the same are one class, and nodes are ordered by fit once for each class. The cost of a
//! pass is the number of grants, times the number of classes, times the logarithm of the number of nodes.
//! Tasks that find no node cost nothing.
//!
//! Each grant goes to the tenant with the lowest weighted dominant share (Ghodsi et al., Dominant Resource
//! Fairness, NSDI 2011). Shares are compared exactly. If they are equal, the tenant with fewer grants goes
//! first, and then the order of names decides. Within a tenant, the order of its queue holds, but a task that
//! cannot be placed does not delay the tasks after it.

mod demand;
mod fit;
mod pass;
mod planner;
mod problem;
mod share;
#[cfg(test)]
mod tests;

use fit::Fit;
use pass::{Ask, Claim, Group, Pass};

pub use planner::Planner;
pub use problem::{Class, Executors, Grant, Host, Item, Leftover, Pin, Plan, Problem, Tenant};

use std::collections::BTreeMap;

/// Solves one problem. The same problem always gives the same plan.
///
/// # Panics
/// When the problem breaks its contract; see [`Problem`].
pub fn plan(problem: &Problem) -> Plan {
    problem.check();
    // Items of a tenant that can go to the same nodes form one group. If its first item finds no node, none
    // does.
    let mut members: BTreeMap<(usize, usize, Pin), Vec<usize>> = BTreeMap::new();
    for (tenant, claim) in problem.tenants.iter().enumerate() {
        for (at, item) in claim.queue.iter().enumerate() {
            members.entry((tenant, item.class, item.pin)).or_default().push(at);
        }
    }
    let groups = members
        .iter()
        .map(|(&(tenant, class, pin), items)| {
            let queue = &problem.tenants[tenant].queue;
            let asks = items.iter().map(move |&at| Ask {
                key: (0, at as u64),
                count: queue[at].count,
                run: queue[at].run.filter(|_| pin == Pin::Free),
            });
            Group { tenant, class, pin, except: Vec::new(), asks }
        })
        .collect();
    let claims = problem.tenants.iter().map(Claim::of).collect();
    let mut fit = Fit::new(problem.resources(), problem.nodes.clone());
    let granted = Pass::new(&mut fit, &problem.classes, claims, groups).run(problem.max);

    let grants: Vec<Grant> = granted
        .iter()
        .map(|grant| Grant { tenant: grant.tenant, item: item_of(grant.key), node: grant.node })
        .collect();
    let mut placed: BTreeMap<(usize, usize), u32> = BTreeMap::new();
    for grant in &grants {
        *placed.entry((grant.tenant, grant.item)).or_default() += 1;
    }
    let mut leftover = Vec::new();
    for (tenant, claim) in problem.tenants.iter().enumerate() {
        for (item, asked) in claim.queue.iter().enumerate() {
            let count = asked.count - placed.get(&(tenant, item)).copied().unwrap_or(0);
            if count > 0 {
                leftover.push(Leftover { tenant, item, count });
            }
        }
    }
    Plan { grants, leftover }
}

fn item_of(key: (u8, u64)) -> usize {
    usize::try_from(key.1).expect("it was a place in a queue")
}
