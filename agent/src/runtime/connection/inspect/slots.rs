//! A limit on concurrent requests, of which each tenant may hold as many as it leaves free.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Clones share the same slots.
#[derive(Debug, Clone)]
pub(super) struct Slots {
    capacity: usize,
    /// The tenant of each request in progress.
    holders: Arc<Mutex<Vec<String>>>,
}

/// Frees its slot when dropped.
#[derive(Debug)]
pub(super) struct Slot<'a> {
    slots: &'a Slots,
    tenant: String,
}

impl Slots {
    pub(super) fn new(capacity: usize) -> Slots {
        Slots { capacity, holders: Arc::default() }
    }

    /// Takes a slot, unless the tenant has used up its share.
    pub(super) fn take(&self, tenant: String) -> Option<Slot<'_>> {
        let mut holders = self.holders();
        let free = self.capacity.saturating_sub(holders.len()) as u64;
        let usage = holders.iter().map(|holder| (holder.as_str(), 1));
        if berth_shares::room(&tenant, usage, |held| free.saturating_sub(held).div_ceil(2)) == 0 {
            return None;
        }
        holders.push(tenant.clone());
        Some(Slot { slots: self, tenant })
    }

    fn holders(&self) -> MutexGuard<'_, Vec<String>> {
        self.holders.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut holders = self.slots.holders();
        if let Some(position) = holders.iter().position(|holder| *holder == self.tenant) {
            holders.swap_remove(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_tenant_gets_half_of_the_slots() {
        let slots = Slots::new(8);
        let take_all = |tenant: &str| Vec::from_iter(std::iter::from_fn(|| slots.take(tenant.to_owned())));
        let evil = take_all("evil");
        assert_eq!((evil.len(), take_all("good").len()), (4, 2));
        assert!(take_all("evil--child").is_empty());
        drop(evil);
        assert_eq!(take_all("good").len(), 4);
    }
}
