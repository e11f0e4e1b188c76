//! Command payloads for tenants, quotas and reservations.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::UpdateMask;
use crate::encoding::canonical::canonical;
use crate::id::{AttemptHandle, StepHandle};
use crate::job_spec::Notify;
use crate::model::{Reservation, TenantPolicy};
use crate::resources::{self, NamedResources};

/// The desired settings of a tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantSpec {
    pub name: String,
    /// The integer part of the tenant's weight relative to its siblings.
    pub weight: u32,
    /// Hard usage limits by resource.
    pub limit: NamedResources,
    /// The default notification rules for jobs that define none.
    pub notify: Vec<Notify>,
}

canonical!(TenantSpec { 1: name, 2: weight, 3: limit, 4: notify });

/// A tenant spec with its parent and policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantInTree {
    pub spec: TenantSpec,
    /// The parent tenant's name. Empty for a top-level tenant.
    pub parent: String,
    pub policy: TenantPolicy,
}

canonical!(TenantInTree { 1: spec, 2: parent, 3: policy });

impl TenantInTree {
    /// Creates a tenant with weight 1 and no limits. Its parent is the tenant after which it is named, if any.
    pub fn new(name: &str) -> TenantInTree {
        let spec =
            TenantSpec { name: name.to_owned(), weight: 1, limit: NamedResources::new(), notify: Vec::new() };
        let parent = berth_shares::prefix(name).unwrap_or_default().to_owned();
        TenantInTree { spec, parent, policy: TenantPolicy::default() }
    }

    /// Replaces the settings that `mask` selects with those of `update`.
    pub fn with_update(mut self, update: &TenantInTree, mask: &UpdateMask) -> TenantInTree {
        mask.copy("parent", &update.parent, &mut self.parent);
        mask.copy("weight", &update.spec.weight, &mut self.spec.weight);
        mask.copy_map("limit", &update.spec.limit, &mut self.spec.limit);
        mask.copy("notify", &update.spec.notify, &mut self.spec.notify);

        let from = &update.policy;
        let to = &mut self.policy;
        mask.copy("weight", &from.weight_thousandths, &mut to.weight_thousandths);
        mask.copy_map("guarantee", &from.guarantee, &mut to.guarantee);
        mask.copy("max_running", &from.running_max, &mut to.running_max);
        mask.copy("max_queued", &from.queued_max, &mut to.queued_max);
        mask.copy("submissions_per_second", &from.submissions_per_second, &mut to.submissions_per_second);
        mask.copy("memory_overcommit", &from.memory_overcommit, &mut to.memory_overcommit);
        self
    }

    pub fn weight_milli(&self) -> u64 {
        u64::from(self.spec.weight) * 1000 + u64::from(self.policy.weight_thousandths)
    }

    pub fn set_weight_milli(&mut self, weight: u64) {
        self.spec.weight = u32::try_from(weight / 1000).unwrap_or(u32::MAX);
        self.policy.weight_thousandths = (weight % 1000) as u32;
    }

    /// Returns the per-resource settings, each with its field name.
    pub fn amounts(&self) -> [(&'static str, &NamedResources); 2] {
        let policy = &self.policy;
        [("guarantee", &policy.guarantee), ("limit", &self.spec.limit)]
    }

    /// Returns `[setting, old value, new value]` for each setting that differs in `after`.
    pub fn diff(&self, after: &TenantInTree) -> Vec<[String; 3]> {
        let before = self.settings();
        let after = after.settings();
        let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();

        let value =
            |all: &BTreeMap<String, String>, name| all.get(name).map_or("none", String::as_str).to_owned();
        let lines = names.into_iter().map(|name| [name.clone(), value(&before, name), value(&after, name)]);
        lines.filter(|[_, before, after]| before != after).collect()
    }

    fn settings(&self) -> BTreeMap<String, String> {
        let TenantInTree { spec, parent, policy } = self;
        let weight = format!("{}.{:03}", spec.weight, policy.weight_thousandths);
        let notify: Vec<String> = spec.notify.iter().map(ToString::to_string).collect();
        let plain = [
            ("parent", Some(parent.clone()).filter(|parent| !parent.is_empty())),
            ("weight", Some(weight.trim_end_matches('0').trim_end_matches('.').to_owned())),
            ("max running", policy.running_max.map(|max| max.to_string())),
            ("max queued", policy.queued_max.map(|max| max.to_string())),
            ("submissions per second", policy.submissions_per_second.map(|max| max.to_string())),
            ("memory overcommit", policy.memory_overcommit.then(|| "allowed".to_owned())),
            ("notify", Some(if notify.is_empty() { "none".to_owned() } else { notify.join(", ") })),
        ];

        let mut settings = BTreeMap::new();
        for (name, value) in plain {
            if let Some(value) = value {
                settings.insert(name.to_owned(), value);
            }
        }

        for (field, amounts) in self.amounts() {
            for (resource, amount) in amounts {
                let name = format!("{} of {resource}", field.replace('_', " "));
                settings.insert(name, resources::display(resource, *amount));
            }
        }
        settings
    }
}

/// Sets or removes the node capacity that is reserved for one step's pending tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reserve {
    pub step: StepHandle,
    pub reservation: Option<Reservation>,
    /// The attempts to preempt for this reservation.
    pub victims: Vec<AttemptHandle>,
}

canonical!(Reserve { 1: step, 2: reservation, 3: victims });

/// What [`super::Command::DeleteTenant`] may erase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeleteScope {
    /// A tenant that has nothing but its history.
    IfEmpty,
    /// A tenant without children.
    Tenant,
    /// A tenant and all its descendants.
    Subtree,
}

canonical!(enum DeleteScope { 1: IfEmpty, 2: Tenant, 3: Subtree });
