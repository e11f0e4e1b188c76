//! Conversions of tenant specs.

use std::collections::BTreeSet;

use berth_types::command::{TenantInTree, TenantSpec};
use berth_types::model::TenantPolicy;
use berth_types::name::NameKind;
use berth_types::resources::{MEMORY, NamedResources};

use super::facts::resources_from_proto;
use super::field::{check_name, check_range, convert_each, narrow, required};
use super::{Error, ErrorKind, notify};
use crate::v1;

/// Maximum number of tenants per request.
const TENANTS_MAX: u64 = 2_000;
/// Maximum amount of any resource other than memory: 10^12 units, stored in thousandths.
const AMOUNT_MAX: u64 = 10u64.pow(15);
/// Maximum amount of memory: 1,000 petabytes.
const MEMORY_MAX: u64 = 10u64.pow(18);

/// Validates and converts a tenant spec.
///
/// # Errors
/// If the tenant name or a resource name is invalid, or the weight is 0.
pub fn from_proto(tenant: v1::TenantSpec) -> Result<TenantSpec, Error> {
    spec_from_proto(tenant, 1)
}

fn spec_from_proto(tenant: v1::TenantSpec, weight_min: u64) -> Result<TenantSpec, Error> {
    check_name(&tenant.name, NameKind::Object, "name")?;
    check_range(u64::from(tenant.weight), weight_min, u64::from(u32::MAX), "weight")?;
    Ok(TenantSpec {
        name: tenant.name,
        weight: tenant.weight,
        limit: amounts(tenant.limit, "limit")?,
        notify: notify::from_proto(tenant.notify)?,
    })
}

pub fn to_proto(tenant: &TenantSpec) -> v1::TenantSpec {
    v1::TenantSpec {
        name: tenant.name.clone(),
        weight: tenant.weight,
        limit: tenant.limit.clone(),
        notify: notify::to_proto(&tenant.notify),
    }
}

/// Validates and converts the tenants of one request.
///
/// # Errors
/// See [`from_proto`]. Also fails if an amount is too large or a name is duplicated.
pub fn all_from_proto(tenants: Vec<v1::TenantInTree>) -> Result<Vec<TenantInTree>, Error> {
    check_range(tenants.len() as u64, 1, TENANTS_MAX, "tenants")?;
    let tenants = convert_each(tenants, "tenants", in_tree_from_proto)?;
    let mut seen = BTreeSet::new();
    match tenants.iter().position(|tenant| !seen.insert(&tenant.spec.name)) {
        Some(at) => Err(Error::at("name", ErrorKind::Duplicate(tenants[at].spec.name.clone()))
            .at_index(at)
            .in_field("tenants")),
        None => Ok(tenants),
    }
}

fn in_tree_from_proto(tenant: v1::TenantInTree) -> Result<TenantInTree, Error> {
    if !tenant.parent.is_empty() {
        check_name(&tenant.parent, NameKind::Object, "parent")?;
    }
    let policy = policy_from_proto(tenant.policy.unwrap_or_default())?;
    let spec = spec_from_proto(required(tenant.spec, "spec")?, (policy.weight_thousandths == 0).into())?;
    Ok(TenantInTree { spec, parent: tenant.parent, policy })
}

/// Extracts a tenant's settings from a server response.
///
/// # Errors
/// If the quota settings or the channels are invalid.
pub fn from_view(view: v1::TenantView) -> Result<TenantInTree, Error> {
    let spec = TenantSpec {
        name: view.name,
        weight: view.weight,
        limit: view.limit,
        notify: notify::from_proto(view.notify)?,
    };
    Ok(TenantInTree {
        spec,
        parent: view.parent,
        policy: policy_from_proto(view.policy.unwrap_or_default())?,
    })
}

fn policy_from_proto(policy: v1::TenantPolicy) -> Result<TenantPolicy, Error> {
    check_range(
        policy.submissions_per_second.unwrap_or(1).into(),
        1,
        u32::MAX.into(),
        "submissions_per_second",
    )?;
    Ok(TenantPolicy {
        guarantee: amounts(policy.guarantee, "guarantee")?,
        borrowing_limit: amounts(policy.borrowing_limit, "borrowing_limit")?,
        lending_limit: amounts(policy.lending_limit, "lending_limit")?,
        running_max: policy.max_running,
        queued_max: policy.max_queued,
        submissions_per_second: policy.submissions_per_second,
        weight_thousandths: narrow(policy.weight_thousandths, 999, "weight_thousandths")?,
        memory_overcommit: policy.memory_overcommit,
    })
}

fn amounts(amounts: NamedResources, field: &str) -> Result<NamedResources, Error> {
    let amounts = resources_from_proto(amounts, field)?;
    for (name, amount) in &amounts {
        check_range(
            *amount,
            0,
            if name == MEMORY { MEMORY_MAX } else { AMOUNT_MAX },
            &format!("{field}.{name}"),
        )?;
    }
    Ok(amounts)
}

pub fn in_tree_to_proto(tenant: &TenantInTree) -> v1::TenantInTree {
    v1::TenantInTree {
        spec: Some(to_proto(&tenant.spec)),
        parent: tenant.parent.clone(),
        policy: Some(policy_to_proto(&tenant.policy)),
    }
}

pub fn policy_to_proto(policy: &TenantPolicy) -> v1::TenantPolicy {
    v1::TenantPolicy {
        guarantee: policy.guarantee.clone(),
        borrowing_limit: policy.borrowing_limit.clone(),
        lending_limit: policy.lending_limit.clone(),
        max_running: policy.running_max,
        max_queued: policy.queued_max,
        submissions_per_second: policy.submissions_per_second,
        weight_thousandths: policy.weight_thousandths,
        memory_overcommit: policy.memory_overcommit,
    }
}
