//! Decides who gives something up when a group holds too much.

use std::collections::{BTreeMap, BTreeSet};

use crate::{groups, prefix};

/// What tenants hold of one resource, added up by group. Sums are 128 bits wide, so any amount is valid.
#[derive(Debug, Default)]
pub struct Usage<'a> {
    own: BTreeMap<&'a str, u64>,
    sums: BTreeMap<&'a str, u128>,
    /// The groups that hold anything, by their enclosing group and then by size.
    ranking: BTreeMap<Option<&'a str>, BTreeSet<(u128, &'a str)>>,
}

impl<'a> Usage<'a> {
    pub fn add(&mut self, tenant: &'a str, amount: u64) {
        self.set(tenant, self.own(tenant).saturating_add(amount));
    }

    pub fn subtract(&mut self, tenant: &'a str, amount: u64) {
        self.set(tenant, self.own(tenant).saturating_sub(amount));
    }

    /// Returns what a tenant holds without the other members of its group.
    pub fn own(&self, tenant: &str) -> u64 {
        self.own.get(tenant).copied().unwrap_or(0)
    }

    /// Returns the size of the largest outermost group, and its largest member. That is found by always descending
    /// into the largest nested group, so spreading over many tenants does not hide anything.
    pub fn largest(&self) -> Option<(u64, &'a str)> {
        let (sum, mut tenant) = self.nested(None).next_back()?;
        while let Some((amount, nested)) = self.nested(Some(tenant)).next_back() {
            if amount <= u128::from(self.own(tenant)) {
                break;
            }
            tenant = nested;
        }
        Some((u64::try_from(sum).unwrap_or(u64::MAX), tenant))
    }

    /// Divides a group's limit by max-min fairness at each level. Returns the members that exceed their part, with it.
    pub fn over_fair_part(&self, group: &'a str, limit: u64) -> Vec<(&'a str, u64)> {
        let mut claims: Vec<(u128, &'a str)> = self.nested(Some(group)).collect();
        claims.push((self.own(group).into(), group));
        claims.sort_unstable();

        let mut over = Vec::new();
        let mut left = limit;
        for (served, &(amount, name)) in claims.iter().enumerate() {
            let part = left / (claims.len() - served) as u64;
            left -= part.min(u64::try_from(amount).unwrap_or(u64::MAX));
            if amount <= u128::from(part) {
                continue;
            }

            if name == group {
                over.push((name, part));
            } else {
                over.extend(self.over_fair_part(name, part));
            }
        }
        over
    }

    fn nested(&self, group: Option<&'a str>) -> impl DoubleEndedIterator<Item = (u128, &'a str)> {
        self.ranking.get(&group).into_iter().flatten().copied()
    }

    fn set(&mut self, tenant: &'a str, amount: u64) {
        let before = self.own.insert(tenant, amount).unwrap_or(0);
        for group in groups(tenant) {
            let sum = self.sums.entry(group).or_default();
            let ranking = self.ranking.entry(prefix(group)).or_default();

            ranking.remove(&(*sum, group));
            *sum = *sum + u128::from(amount) - u128::from(before);
            if *sum > 0 {
                ranking.insert((*sum, group));
            }
        }
    }
}

impl<'a> FromIterator<(&'a str, u64)> for Usage<'a> {
    fn from_iter<I: IntoIterator<Item = (&'a str, u64)>>(amounts: I) -> Self {
        let mut usage = Usage::default();
        for (tenant, amount) in amounts {
            usage.add(tenant, amount);
        }
        usage
    }
}
