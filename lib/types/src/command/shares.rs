//! The parts of commands that decide how tenants share the cluster.

use std::collections::{BTreeMap, BTreeSet};

use crate::encoding::canonical::canonical;
use crate::id::{AttemptHandle, StepHandle};
use crate::job_spec::Notify;
use crate::model::{PreemptionCause, Reservation, Terms};
use crate::resources::{self, NamedResources};

/// A tenant as an operator wants it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantSpec {
    pub name: String,
    /// The tenant's share relative to its siblings, without the part after the decimal point.
    pub weight: u32,
    /// The most that the tenant may use at any time, for each resource named here.
    pub limit: NamedResources,
    /// Who is told about jobs whose specs do not say it.
    pub notify: Vec<Notify>,
}

canonical!(TenantSpec { 1: name, 2: weight, 3: limit, 30: notify });

/// A tenant with its place in the tree and its terms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantInTree {
    pub spec: TenantSpec,
    /// Empty for a tenant at the root.
    pub parent: String,
    pub terms: Terms,
}

canonical!(TenantInTree { 1: spec, 2: parent, 3: terms });

impl TenantInTree {
    /// A tenant at the root, with weight 1 and without limits.
    pub fn new(name: &str) -> TenantInTree {
        let spec =
            TenantSpec { name: name.to_owned(), weight: 1, limit: NamedResources::new(), notify: Vec::new() };
        TenantInTree { spec, parent: String::new(), terms: Terms::default() }
    }

    pub fn weight_milli(&self) -> u64 {
        u64::from(self.spec.weight) * 1000 + u64::from(self.terms.weight_thousandths)
    }

    pub fn set_weight_milli(&mut self, weight: u64) {
        self.spec.weight = u32::try_from(weight / 1000).unwrap_or(u32::MAX);
        self.terms.weight_thousandths = (weight % 1000) as u32;
    }

    /// The settings that name resources, each with the name of its field.
    pub fn amounts(&self) -> [(&'static str, &NamedResources); 4] {
        let terms = &self.terms;
        [
            ("guarantee", &terms.guarantee),
            ("limit", &self.spec.limit),
            ("borrowing_limit", &terms.borrowing_limit),
            ("lending_limit", &terms.lending_limit),
        ]
    }

    /// The settings that differ in `after`, each with its name and both values in words.
    pub fn differences(&self, after: &TenantInTree) -> Vec<[String; 3]> {
        let [before, after] = [self, after].map(TenantInTree::settings);
        let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        let value =
            |all: &BTreeMap<String, String>, name| all.get(name).map_or("none", String::as_str).to_owned();
        let lines = names.into_iter().map(|name| [name.clone(), value(&before, name), value(&after, name)]);
        lines.filter(|[_, before, after]| before != after).collect()
    }

    fn settings(&self) -> BTreeMap<String, String> {
        let TenantInTree { spec, parent, terms } = self;
        let weight = format!("{}.{:03}", spec.weight, terms.weight_thousandths);
        let notify: Vec<String> = spec.notify.iter().map(ToString::to_string).collect();
        let plain = [
            ("parent", Some(parent.clone()).filter(|parent| !parent.is_empty())),
            ("weight", Some(weight.trim_end_matches('0').trim_end_matches('.').to_owned())),
            ("max running", terms.running_max.map(|most| most.to_string())),
            ("max queued", terms.queued_max.map(|most| most.to_string())),
            ("submissions per second", terms.submissions_per_second.map(|most| most.to_string())),
            ("notify", Some(if notify.is_empty() { "nobody".to_owned() } else { notify.join(", ") })),
        ];
        let amounts = self.amounts().into_iter().flat_map(|(what, amounts)| {
            amounts.iter().map(move |(name, amount)| {
                (format!("{} of {name}", what.replace('_', " ")), resources::display(name, *amount))
            })
        });
        plain.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).chain(amounts).collect()
    }
}

/// Sets or removes the reservation of one step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reserve {
    pub step: StepHandle,
    pub reservation: Option<Reservation>,
    /// The attempts to stop for it.
    pub victims: Vec<(AttemptHandle, PreemptionCause)>,
}

canonical!(Reserve { 1: step, 2: reservation, 3: victims });
