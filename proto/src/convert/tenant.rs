//! Conversions of tenant specs.

use std::collections::BTreeSet;

use berth_types::command::{TenantInTree, TenantSpec, UpdateMask};
use berth_types::model::{TenantContents, TenantPolicy};
use berth_types::name::NameKind;
use berth_types::resources::{MEMORY, NamedResources};
use prost::Message;

use super::facts::resources_from_proto;
use super::field::{check_name, check_range};
use super::mask::Fields;
use super::{Error, ErrorKind, notify};
use crate::{FieldMask, v1};

/// Maximum number of tenants per request.
const TENANTS_MAX: u64 = 2_000;
/// Maximum amount of any resource other than memory: 10^12 units, stored in thousandths.
const AMOUNT_MAX: u64 = 10u64.pow(15);
/// Maximum amount of memory: 1,000 petabytes.
const MEMORY_MAX: u64 = 10u64.pow(18);
/// Maximum size of a request's mask times its number of tenants. Each tenant gets a copy in one log entry.
const MASKS_BYTES_MAX: usize = 1 << 20;

pub fn contents_to_proto(contents: &TenantContents) -> v1::TenantContents {
    let TenantContents {
        jobs,
        active_runs,
        finished_runs,
        volumes,
        secrets,
        variables,
        tokens,
        blobs,
        blob_bytes,
    } = *contents;
    v1::TenantContents {
        jobs,
        active_runs,
        finished_runs,
        volumes,
        secrets,
        variables,
        tokens,
        blobs,
        blob_bytes,
    }
}

/// Converts the updates of one request, with defaults for unset fields. The state machine checks the merged
/// tenants.
///
/// # Errors
/// If a name is invalid or duplicated, a number is out of range, or the mask has an unknown path.
pub fn all_from_proto(
    tenants: Vec<v1::TenantSpec>,
    mask: Option<FieldMask>,
) -> Result<Vec<(TenantInTree, UpdateMask)>, Error> {
    check_range(tenants.len() as u64, 1, TENANTS_MAX, "tenants")?;
    if mask.as_ref().is_some_and(|mask| mask.encoded_len() > MASKS_BYTES_MAX / tenants.len()) {
        return Err(Error::at(
            "update_mask",
            ErrorKind::Invalid("too long for this many tenants; split the request"),
        ));
    }

    let mut seen = BTreeSet::new();
    let mut updates = Vec::new();
    for (index, tenant) in tenants.into_iter().enumerate() {
        let locate = |error: Error| error.at_index(index).in_field("tenants");
        let mask = fields(&tenant).resolve(mask.as_ref())?;
        let tenant = from_proto(tenant).map_err(locate)?;
        if !seen.insert(tenant.spec.name.clone()) {
            return Err(locate(Error::at("name", ErrorKind::Duplicate(tenant.spec.name))));
        }
        updates.push((tenant, mask));
    }
    Ok(updates)
}

fn fields(tenant: &v1::TenantSpec) -> Fields {
    Fields::default()
        .value("weight", tenant.weight.is_some())
        .value("parent", tenant.parent.is_some())
        .resources("limit", &tenant.limit)
        .resources("guarantee", &tenant.guarantee)
        .value("max_running", tenant.max_running.is_some())
        .value("max_queued", tenant.max_queued.is_some())
        .value("submissions_per_second", tenant.submissions_per_second.is_some())
        .value("memory_overcommit", tenant.memory_overcommit.is_some())
        .value("notify", !tenant.notify.is_empty())
}

fn from_proto(tenant: v1::TenantSpec) -> Result<TenantInTree, Error> {
    check_name(&tenant.name, NameKind::Object, "name")?;
    let parent = tenant.parent.unwrap_or_else(|| TenantInTree::new(&tenant.name).parent);
    if !parent.is_empty() {
        check_name(&parent, NameKind::Object, "parent")?;
    }

    let (weight, weight_thousandths) = parse_weight(tenant.weight.unwrap_or(1.0))?;
    let spec = TenantSpec {
        name: tenant.name,
        weight,
        limit: amounts(tenant.limit, "limit")?,
        notify: notify::from_proto(tenant.notify)?,
    };

    let policy = v1::TenantPolicy {
        guarantee: tenant.guarantee,
        max_running: tenant.max_running,
        max_queued: tenant.max_queued,
        submissions_per_second: tenant.submissions_per_second,
        memory_overcommit: tenant.memory_overcommit.unwrap_or(false),
    };
    Ok(TenantInTree { spec, parent, policy: policy_from_proto(policy, weight_thousandths)? })
}

pub fn to_proto(tenant: &TenantInTree) -> v1::TenantSpec {
    let TenantInTree { spec, parent, policy } = tenant.clone();
    v1::TenantSpec {
        name: spec.name,
        weight: Some(tenant.weight_milli() as f64 / 1000.0),
        limit: spec.limit,
        parent: Some(parent),
        guarantee: policy.guarantee,
        max_running: policy.running_max,
        max_queued: policy.queued_max,
        submissions_per_second: policy.submissions_per_second,
        memory_overcommit: Some(policy.memory_overcommit),
        notify: notify::to_proto(&spec.notify),
    }
}

/// Extracts a tenant's settings from a server response.
///
/// # Errors
/// If the weight, the quota settings or the channels are invalid.
pub fn from_view(view: v1::TenantView) -> Result<TenantInTree, Error> {
    let (weight, weight_thousandths) = parse_weight(view.weight)?;
    let spec = TenantSpec {
        name: view.name,
        weight,
        limit: amounts(view.limit, "limit")?,
        notify: notify::from_proto(view.notify)?,
    };
    let policy = policy_from_proto(view.policy.unwrap_or_default(), weight_thousandths)?;
    Ok(TenantInTree { spec, parent: view.parent, policy })
}

fn parse_weight(weight: f64) -> Result<(u32, u32), Error> {
    split_weight(weight).ok_or_else(|| {
        let rule = "must be between 0.001 and 4294967295, with at most three decimal places";
        Error::at("weight", ErrorKind::Invalid(rule))
    })
}

/// Splits a valid weight into its whole part and its thousandths.
fn split_weight(weight: f64) -> Option<(u32, u32)> {
    let decimal = format!("{weight:.3}");
    let is_exact = decimal.parse::<f64>() == Ok(weight);
    if !is_exact || !(0.001..=f64::from(u32::MAX)).contains(&weight) {
        return None;
    }

    let (whole, thousandths) = decimal.split_once('.')?;
    Some((whole.parse().ok()?, thousandths.parse().ok()?))
}

fn policy_from_proto(policy: v1::TenantPolicy, weight_thousandths: u32) -> Result<TenantPolicy, Error> {
    check_range(
        policy.submissions_per_second.unwrap_or(1).into(),
        1,
        u32::MAX.into(),
        "submissions_per_second",
    )?;
    Ok(TenantPolicy {
        guarantee: amounts(policy.guarantee, "guarantee")?,
        running_max: policy.max_running,
        queued_max: policy.max_queued,
        submissions_per_second: policy.submissions_per_second,
        weight_thousandths,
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

pub fn policy_to_proto(policy: &TenantPolicy) -> v1::TenantPolicy {
    v1::TenantPolicy {
        guarantee: policy.guarantee.clone(),
        max_running: policy.running_max,
        max_queued: policy.queued_max,
        submissions_per_second: policy.submissions_per_second,
        memory_overcommit: policy.memory_overcommit,
    }
}
