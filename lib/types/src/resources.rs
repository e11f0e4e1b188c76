//! Resource amounts keyed by interned name. Amounts are integers: bytes for memory, and thousandths for
//! everything else, including CPU. CPU and memory have no dedicated fields, so nodes can advertise arbitrary
//! resources.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::encoding::canonical::canonical;
use crate::id::ResourceHandle;

/// The name of the CPU resource, measured in millicores.
pub const CPU: &str = "cpu";
/// The name of the memory resource, measured in bytes.
pub const MEMORY: &str = "memory";

/// The maximum number of resource names in a node's capacity, a tenant's limit or a task's request.
pub const RESOURCES_MAX: usize = 64;

/// Amounts keyed by name, as written in specs and reported by nodes: CPU in millicores, memory in bytes.
pub type NamedResources = BTreeMap<String, u64>;

/// Formats an amount for display, such as `500m`, `2` or, for memory, `512Mi`. A memory amount is rounded
/// down if its exact value would be too long.
pub fn display(name: &str, amount: u64) -> String {
    if name != MEMORY {
        return match amount % 1000 {
            0 => (amount / 1000).to_string(),
            _ => format!("{amount}m"),
        };
    }

    const EXACT_LIMIT: u64 = 100_000;
    // With three digits, rounding loses less than 1%.
    const ROUNDED_MIN: u64 = 100;
    const UNITS: [(u64, &str); 4] = [(1 << 40, "Ti"), (1 << 30, "Gi"), (1 << 20, "Mi"), (1 << 10, "Ki")];

    // Prefer the largest unit that divides the amount exactly, unless the number gets too long.
    let exact = UNITS.iter().find(|(size, _)| amount > 0 && amount.is_multiple_of(*size));
    let rounded = UNITS.iter().find(|(size, _)| amount / size >= ROUNDED_MIN);
    match exact.filter(|(size, _)| amount / size < EXACT_LIMIT).or(rounded) {
        Some((size, unit)) => format!("{}{unit}", amount / size),
        None => amount.to_string(),
    }
}

/// Resource amounts keyed by interned name. Entries are sorted by handle, and zero amounts are omitted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Resources(
    /// Two entries are stored inline, because nearly all tasks request only CPU and memory.
    SmallVec<(ResourceHandle, u64), 2>,
);

canonical!(Resources(_));

impl Resources {
    pub const NONE: Resources = Resources(SmallVec::new());

    /// Returns the amount of a resource, or 0 if it is absent.
    #[inline]
    pub fn get(&self, resource: ResourceHandle) -> u64 {
        self.iter().find(|(handle, _)| *handle == resource).map_or(0, |(_, amount)| amount)
    }

    /// Sets the amount of one resource. An amount of 0 removes it.
    #[inline]
    pub fn set(&mut self, resource: ResourceHandle, amount: u64) {
        match self.0.binary_search_by_key(&resource, |&(handle, _)| handle) {
            Ok(at) if amount == 0 => drop(self.0.remove(at)),
            Ok(at) => self.0[at].1 = amount,
            Err(_) if amount == 0 => {}
            Err(at) => self.0.insert(at, (resource, amount)),
        }
    }

    /// Iterates over the amounts in handle order.
    pub fn iter(&self) -> impl Iterator<Item = (ResourceHandle, u64)> + '_ {
        self.0.iter().copied()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds `other`, saturating at `u64::MAX`.
    #[inline]
    pub fn add(&mut self, other: &Resources) {
        for (resource, amount) in other.iter() {
            self.set(resource, self.get(resource).saturating_add(amount));
        }
    }

    /// Subtracts `other`.
    ///
    /// # Panics
    /// Panics on underflow, which means that an allocation was released twice.
    #[inline]
    pub fn sub(&mut self, other: &Resources) {
        for (resource, amount) in other.iter() {
            let left =
                self.get(resource).checked_sub(amount).expect("cannot release more than was allocated");
            self.set(resource, left);
        }
    }

    /// Subtracts `other`, saturating at zero.
    #[inline]
    pub fn saturating_sub(&mut self, other: &Resources) {
        for (resource, amount) in other.iter() {
            self.set(resource, self.get(resource).saturating_sub(amount));
        }
    }

    /// Returns whether every amount is at most the one in `other`.
    pub fn fits_into(&self, other: &Resources) -> bool {
        self.iter().all(|(resource, amount)| amount <= other.get(resource))
    }

    /// Multiplies every amount by `tasks`.
    #[must_use]
    pub fn times(&self, tasks: u32) -> Resources {
        self.iter().map(|(resource, amount)| (resource, amount.saturating_mul(tasks.into()))).collect()
    }

    /// Returns the first resource for which `self + more` exceeds `limit` or overflows.
    pub fn first_over(&self, more: &Resources, limit: &Resources) -> Option<ResourceHandle> {
        more.iter().find_map(|(resource, amount)| {
            let over = self.get(resource).checked_add(amount).is_none_or(|total| total > limit.get(resource));
            over.then_some(resource)
        })
    }
}

impl FromIterator<(ResourceHandle, u64)> for Resources {
    fn from_iter<I: IntoIterator<Item = (ResourceHandle, u64)>>(amounts: I) -> Self {
        let mut resources = Resources::default();
        for (resource, amount) in amounts {
            resources.set(resource, amount);
        }
        resources
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_amounts_in_readable_units() {
        for (name, amount, text) in [
            (CPU, 0, "0"),
            (CPU, 500, "500m"),
            (CPU, 2000, "2"),
            (CPU, 1500, "1500m"),
            ("gpu", 3000, "3"),
            (MEMORY, 0, "0"),
            (MEMORY, 1000, "1000"),
            (MEMORY, 512 << 20, "512Mi"),
            (MEMORY, 1536 << 10, "1536Ki"),
            (MEMORY, 8 << 30, "8Gi"),
            (MEMORY, 16_384_000 << 10, "16000Mi"),
            (MEMORY, 16_384_001 << 10, "16000Mi"),
            (MEMORY, 123_456_789_012, "114Gi"),
            (MEMORY, 123_456_789, "117Mi"),
        ] {
            assert_eq!(display(name, amount), text, "{name} {amount}");
        }
    }
}
