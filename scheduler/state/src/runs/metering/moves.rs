//! Keeps usage with the ancestors that its tenant had at the time, when a tenant moves.
//!
//! Usage is stored by tenant and day. A move adds a [`UsageCut`] for each tenant below it, which has the former ancestors
//! and that day's usage so far. A report divides the days at those cuts.

use std::collections::BTreeSet;
use std::iter;

use berth_types::id::TenantHandle;
use berth_types::model::{TenantDay, UsageCut};
use berth_types::time::Timestamp;

use super::{DailyUsage, UsageReport, day_of, first_retained_day, start_of_day};
use crate::State;
use crate::runs::tables;
use crate::store::{Change, Shift};

/// About how many records a report of all retained days reads for one tenant.
const READS_PER_TENANT: usize = 150;

/// The usage of a tenant on one day, for as long as it had the same ancestors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UsagePart {
    pub day: u64,
    /// They begin with its parent.
    pub ancestors: Vec<TenantHandle>,
    pub usage: DailyUsage,
    /// False if a move has ended it.
    is_open: bool,
}

fn ancestors_of(state: &State, tenant: TenantHandle) -> Vec<TenantHandle> {
    iter::successors(state.tenant(tenant).parent, |above| state.tenant(*above).parent).collect()
}

impl UsageReport {
    /// Like [`UsageReport::of`], but divides the days by the tenant's ancestors at the time. The parts are in order.
    pub fn parts_of(&self, tenant: TenantHandle) -> Vec<UsagePart> {
        let state = &self.state;
        let mut parts = Vec::new();
        for (day, whole) in self.of(tenant) {
            let mut add = |ancestors, usage: DailyUsage, is_open| {
                if !usage.is_empty() {
                    parts.push(UsagePart { day, ancestors, usage, is_open });
                }
            };

            let later = state
                .index
                .usage_cuts_by_tenant()
                .range((tenant, start_of_day(day))..=(tenant, Timestamp::MAX));
            let mut cuts =
                later.filter_map(|&(_, at)| Some((at, state.tables.usage_cuts().get(&(at, tenant))?)));
            let mut before = DailyUsage::default();
            let next = loop {
                let next = cuts.next();
                let Some((_, cut)) = next.filter(|(at, _)| day_of(*at) == day) else { break next };

                let so_far = whole.up_to(state, cut);
                add(cut.ancestors.clone(), so_far.after(&before), false);
                before = so_far;
            };

            let ancestors =
                next.map_or_else(|| ancestors_of(state, tenant), |(_, cut)| cut.ancestors.clone());
            add(ancestors, whole.after(&before), next.is_none());
        }
        parts
    }

    /// Returns the tenants that have had usage below `top` in the report's days or later, but may have moved away since.
    pub fn former_descendants(&self, top: TenantHandle) -> impl Iterator<Item = TenantHandle> {
        let cuts = self.state.tables.usage_cuts().range((start_of_day(self.days.start), TenantHandle(0))..);
        cuts.filter(move |(_, cut)| cut.ancestors.contains(&top)).map(|((_, tenant), _)| *tenant)
    }
}

impl DailyUsage {
    fn is_empty(&self) -> bool {
        self.allocated.is_empty() && self.guarantees.owed_s == 0 && self.guarantees.preempted == 0
    }

    /// Returns the part of a day's usage before a cut. A node that reports late can lower the day's below what the cut has.
    fn up_to(&self, state: &State, cut: &UsageCut) -> DailyUsage {
        let allocated = self.allocated.iter().filter_map(|(&resource, &sum)| {
            Some((resource, sum.min(*cut.allocated.get(state.resource_name(resource))?)))
        });
        DailyUsage { allocated: allocated.collect(), guarantees: cut.guarantees.clone() }
    }

    /// Returns what was added since an earlier moment of the day.
    fn after(&self, earlier: &DailyUsage) -> DailyUsage {
        let mut allocated = self.allocated.clone();
        allocated.retain(|resource, sum| {
            *sum = sum.saturating_sub(earlier.allocated.get(resource).copied().unwrap_or(0));
            *sum > 0
        });

        let owed_s = self.guarantees.owed_s.saturating_sub(earlier.guarantees.owed_s);
        let guarantees = TenantDay {
            owed_s,
            longest_owed_s: self.guarantees.longest_owed_s.min(owed_s),
            last_owed: self.guarantees.last_owed,
            preempted: self.guarantees.preempted.saturating_sub(earlier.guarantees.preempted),
        };
        DailyUsage { allocated, guarantees }
    }

    pub fn add(&mut self, other: &DailyUsage) {
        for (resource, sum) in &other.allocated {
            let total = self.allocated.entry(*resource).or_default();
            *total = total.saturating_add(*sum);
        }

        self.guarantees.owed_s += other.guarantees.owed_s;
        self.guarantees.longest_owed_s = self.guarantees.longest_owed_s.max(other.guarantees.longest_owed_s);
        self.guarantees.preempted += other.guarantees.preempted;
    }
}

/// Leaves the usage so far with the former ancestors, after `moved` have got other parents than in `before`.
pub(crate) fn cut_usage(cx: &mut Change<'_>, before: &State, moved: &[TenantHandle]) {
    let (now, today) = (cx.now, day_of(cx.now));
    let report = UsageReport::new(before, first_retained_day(now)..today + 1, now);
    cx.spend_on_reads(report.live_attempts());

    let subtrees = moved.iter().flat_map(|root| before.index.quotas.subtree(*root));
    for tenant in BTreeSet::from_iter(subtrees.flat_map(|tenant| before.deleted_subtree(tenant))) {
        cx.spend_on_reads(READS_PER_TENANT);
        let has_usage = report.parts_of(tenant).iter().any(|part| part.is_open);
        if !has_usage || cx.state.tables.usage_cuts().get(&(now, tenant)).is_some() {
            continue;
        }

        let DailyUsage { allocated, guarantees } = report.of(tenant).remove(&today).unwrap_or_default();
        let allocated =
            allocated.into_iter().map(|(resource, sum)| (before.resource_name(resource).to_owned(), sum));
        let cut =
            UsageCut { ancestors: ancestors_of(before, tenant), allocated: allocated.collect(), guarantees };
        tables::usage_cuts::insert(cx.state, (now, tenant), cut);
    }
}

/// Moves back the cuts that were made while the clock was ahead. One that lands on another day begins that day.
pub(super) fn rewind_cuts(state: &mut State, shift: Shift) {
    let cuts = state.tables.usage_cuts().clone();
    for (&(at, tenant), cut) in cuts.range((shift.to, TenantHandle(0))..) {
        tables::usage_cuts::remove(state, &(at, tenant));

        let corrected = shift.event(at);
        let mut cut = cut.clone();
        if day_of(corrected) != day_of(at) {
            (cut.allocated, cut.guarantees) = Default::default();
        }
        if state.tables.usage_cuts().get(&(corrected, tenant)).is_none() {
            tables::usage_cuts::insert(state, (corrected, tenant), cut);
        }
    }
}
