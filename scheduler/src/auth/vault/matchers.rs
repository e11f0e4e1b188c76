//! The matchers that are in use. Masks for the same values share one, and each top-level tenant's are counted.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};

use berth_mask::{Matcher, VALUES_BYTES_MAX, charged_bytes};
use berth_types::id::TenantHandle;
use ring::digest::{Context, Digest, SHA256};

/// The total size of the values in a top-level tenant's matchers above which its streams get no new one.
pub(super) const TENANT_BYTES_MAX: usize = VALUES_BYTES_MAX;

/// The matchers of each top-level tenant. A matcher is freed when the last mask that uses it is dropped.
#[derive(Default)]
pub(super) struct Matchers(Mutex<BTreeMap<TenantHandle, Vec<Entry>>>);

struct Entry {
    /// A hash of the values, by which masks find a matcher to share.
    digest: Digest,
    bytes: usize,
    matcher: Weak<OnceLock<Matcher>>,
}

impl Matchers {
    /// Returns the initialized matcher for `values`, or `None` if it is new and would take the tenant's total above
    /// `bytes_max`. Each value comes with whether a node has masked it already.
    pub(super) fn get(
        &self,
        tenant: TenantHandle,
        values: impl Iterator<Item = (String, bool)>,
        bytes_max: usize,
    ) -> Option<Arc<OnceLock<Matcher>>> {
        let mut kept = Vec::new();
        let mut bytes = 0;
        let mut hash = Context::new(&SHA256);
        for (value, is_masked) in values {
            let length = value.len();
            hash.update(&length.to_le_bytes());
            hash.update(value.as_bytes());
            hash.update(&[u8::from(is_masked)]);
            bytes += charged_bytes(&value);
            kept.push((value, is_masked));
            if bytes > VALUES_BYTES_MAX {
                // Such a matcher masks everything, and keeps no value.
                bytes = 0;
                break;
            }
        }

        let matcher = if kept.is_empty() {
            Arc::default()
        } else {
            self.find_or_add(tenant, hash.finish(), bytes, bytes_max)?
        };

        // Building is slow, so it happens outside the lock that all tenants share.
        matcher.get_or_init(|| {
            let of_node =
                Matcher::new(kept.iter().filter(|(_, is_masked)| *is_masked).map(|(value, _)| value));
            Matcher::after(&of_node, kept.iter().map(|(value, _)| value))
        });
        Some(matcher)
    }

    fn find_or_add(
        &self,
        tenant: TenantHandle,
        digest: Digest,
        bytes: usize,
        bytes_max: usize,
    ) -> Option<Arc<OnceLock<Matcher>>> {
        let mut tenants = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let entries = tenants.entry(tenant).or_default();
        entries.retain(|entry| entry.matcher.strong_count() > 0);

        let known = entries.iter().find(|entry| entry.digest.as_ref() == digest.as_ref());
        if let Some(matcher) = known.and_then(|entry| entry.matcher.upgrade()) {
            return Some(matcher);
        }

        let used_bytes: usize = entries.iter().map(|entry| entry.bytes).sum();
        if used_bytes + bytes > bytes_max {
            return None;
        }

        let matcher = Arc::new(OnceLock::new());
        entries.push(Entry { digest, bytes, matcher: Arc::downgrade(&matcher) });
        Some(matcher)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_share_a_matcher_and_others_count_against_their_tenant() {
        let matchers = Matchers::default();
        let get = |tenant, value: &str| {
            matchers.get(TenantHandle(tenant), std::iter::once((value.to_owned(), false)), 10)
        };
        let first = get(1, "geheim").unwrap();
        let second = get(1, "geheim").unwrap();
        assert!(Arc::ptr_eq(&first, &second));
        assert_eq!(first.get().unwrap().mask_text("a geheim"), "a ******");
        assert!(get(1, "secret").is_none());
        assert!(get(2, "secret").is_some());
        drop((first, second));
        assert!(get(1, "secret").is_some());
    }
}
