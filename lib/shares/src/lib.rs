//! Shares that a tenant has in common with the tenants that are named after it (`docs/design/agent.md#groups-of-tenants`).
//!
//! An admin of `shop` can create only tenants such as `shop--acme`. The *group* `shop` consists of `shop` and all of
//! those, and has one share of whatever is divided by name. Groups nest: `shop--acme--test` is also in `shop--acme`.

#[cfg(test)]
mod tests;
mod usage;

pub use usage::Usage;

/// Separates the parts of a tenant's name.
pub const SEPARATOR: &str = "--";

/// A nested group may hold three times what the enclosing one could still add, or three quarters of its share.
pub const CHILD_FACTOR: u64 = 3;

/// Returns the tenant's name at the start of a key such as `acme.ID` or `acme@ID`.
pub fn name_in(key: &str) -> &str {
    key.split(['.', '@']).next().unwrap_or(key)
}

/// Returns the groups of a tenant, from the outermost one to the tenant itself.
pub fn groups(tenant: &str) -> impl Iterator<Item = &str> {
    tenant.match_indices(SEPARATOR).map(move |(end, _)| &tenant[..end]).chain([tenant])
}

/// Returns the outermost group of a tenant, which holds the share.
pub fn holder(tenant: &str) -> &str {
    groups(tenant).next().unwrap_or(tenant)
}

/// Returns the tenant after which this one is named, such as `shop` for `shop--acme`.
pub fn prefix(tenant: &str) -> Option<&str> {
    let (end, _) = tenant.match_indices(SEPARATOR).last()?;
    Some(&tenant[..end])
}

pub fn is_member(tenant: &str, group: &str) -> bool {
    tenant.strip_prefix(group).is_some_and(|rest| rest.is_empty() || rest.starts_with(SEPARATOR))
}

/// Returns a key that stands for all members of a tenant's outermost group. It is not a valid name.
pub fn wildcard(tenant: &str) -> String {
    format!("{}{SEPARATOR}*", holder(tenant))
}

/// Adds up the amounts of a group's members. `usage` has pairs of a tenant and an amount.
pub fn held<'a>(group: &str, usage: impl Iterator<Item = (&'a str, u64)>) -> u64 {
    usage.filter(|(tenant, _)| is_member(tenant, group)).map(|(_, amount)| amount).sum()
}

/// Returns how much a tenant may add. `holder_room` maps what its outermost group holds to what that group may add.
///
/// Each nested group gets the dynamic threshold of Choudhury and Hahne (1998), so the largest is refused first.
pub fn room<'a>(
    tenant: &str,
    usage: impl Iterator<Item = (&'a str, u64)> + Clone,
    holder_room: impl FnOnce(u64) -> u64,
) -> u64 {
    let mut room = holder_room(held(holder(tenant), usage.clone()));
    for group in groups(tenant).skip(1) {
        let headroom = room.saturating_mul(CHILD_FACTOR).saturating_sub(held(group, usage.clone()));
        room = headroom.div_ceil(CHILD_FACTOR + 1);
    }
    room
}

/// Returns true if a tenant may add an item, where its group may have `limit`. `owners` has the tenant of each item.
pub fn has_room<'a>(tenant: &str, owners: impl Iterator<Item = &'a str> + Clone, limit: usize) -> bool {
    room(tenant, owners.map(|owner| (owner, 1)), |held| (limit as u64).saturating_sub(held)) > 0
}

/// Returns a tenant's [`groups`], each with its part of a limit that cannot adapt to usage, such as a cgroup's.
pub fn fixed_limits(tenant: &str, limit: u64) -> impl Iterator<Item = (&str, u64)> {
    let nested = |outer: &u64| Some((outer.saturating_mul(CHILD_FACTOR) / (CHILD_FACTOR + 1)).max(1));
    groups(tenant).zip(std::iter::successors(Some(limit), nested))
}
