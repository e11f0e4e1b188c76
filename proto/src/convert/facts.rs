//! Conversions of the node facts that agents report.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::job_spec::ExecutorKind;
use berth_types::model::{ExecutorStatus, Isolation, NodeFacts};
use berth_types::name::{NAME_MAX, NameKind};
use berth_types::resources::{NamedResources, RESOURCES_MAX};
use prost::Message;

use super::field::{check_len, check_name, check_range, check_text};
use super::{Error, ErrorKind, ProtoEnum};
use crate::v1;

/// Maximum number of attributes per node.
pub const ATTRIBUTES_MAX: usize = 256;
/// Maximum encoded size of a node's facts, which snapshots store in a single record.
pub const FACTS_BYTES_MAX: usize = 64 * 1024;
/// Maximum length of an attribute key, in bytes.
pub const ATTRIBUTE_KEY_MAX: usize = 128;
/// Maximum length of an attribute value, executor detail or path, in bytes.
pub const FACT_TEXT_MAX: usize = 4096;

/// Maximum amount of one resource on a node or in a pool's shape: 256 TiB of memory. The total of the largest
/// cluster then fits in 64 bits.
pub const CAPACITY_MAX: u64 = 1 << 48;

/// Validates and converts node facts. The agent may be of a later release, so an unknown executor is left out, and
/// one that lacks an unknown isolation feature is not ready.
///
/// # Errors
/// If a name is invalid, a limit is exceeded, or an executor is unspecified or duplicated.
pub fn from_proto(facts: v1::NodeFacts) -> Result<NodeFacts, Error> {
    check_len(facts.encoded_len(), FACTS_BYTES_MAX, "facts")?;
    check_len(facts.attributes.len(), ATTRIBUTES_MAX, "attributes")?;
    for (key, value) in &facts.attributes {
        check_text(key, ATTRIBUTE_KEY_MAX, "attributes")?;
        check_text(value, FACT_TEXT_MAX, "attributes")?;
    }

    check_text(&facts.run_dirs, FACT_TEXT_MAX, "run_dirs")?;
    if let Some(shared) = &facts.shared {
        check_text(shared, NAME_MAX, "shared")?;
    }
    if let Some(reason) = &facts.unhealthy {
        check_text(reason, FACT_TEXT_MAX, "unhealthy")?;
    }
    for (tenant, explanation) in &facts.over_disk_quota {
        check_text(tenant, NAME_MAX, "over_disk_quota")?;
        check_text(explanation, FACT_TEXT_MAX, "over_disk_quota")?;
    }

    let executors = executors_from_proto(facts.executors)?;

    Ok(NodeFacts {
        capacity: capacity_from_proto(facts.capacity, "capacity")?,
        attributes: facts.attributes,
        executors,
        run_dirs: facts.run_dirs,
        shared: facts.shared,
        unhealthy: facts.unhealthy,
        shutting_down: facts.shutting_down,
        over_disk_quota: facts.over_disk_quota,
        tenants: BTreeSet::new(),
    })
}

fn executors_from_proto(
    statuses: Vec<v1::ExecutorStatus>,
) -> Result<BTreeMap<ExecutorKind, ExecutorStatus>, Error> {
    let mut executors = BTreeMap::new();
    for (index, status) in statuses.into_iter().enumerate() {
        let locate = |error: Error| error.at_index(index).in_field("executors");
        let kind = match ExecutorKind::from_proto(status.kind, "kind") {
            Err(Error { kind: ErrorKind::UnknownValue(_), .. }) => continue,
            kind => kind.map_err(locate)?,
        };

        let status = executor_status_from_proto(status).map_err(locate)?;
        if executors.insert(kind, status).is_some() {
            return Err(locate(Error::at("kind", ErrorKind::Duplicate(kind.as_str().to_owned()))));
        }
    }

    Ok(executors)
}

fn executor_status_from_proto(message: v1::ExecutorStatus) -> Result<ExecutorStatus, Error> {
    check_text(&message.detail, FACT_TEXT_MAX, "detail")?;
    let mut status =
        ExecutorStatus { ready: message.ready, detail: message.detail, missing: BTreeSet::new() };

    for feature in message.missing {
        match Isolation::from_proto(feature, "missing") {
            // This release cannot tell which tasks need the feature.
            Err(Error { kind: ErrorKind::UnknownValue(_), .. }) => {
                status.ready = false;
                status.detail =
                    "lacks an isolation feature that the servers do not know; upgrade them".to_owned();
            }
            feature => {
                status.missing.insert(feature?);
            }
        }
    }

    Ok(status)
}

pub fn to_proto(facts: &NodeFacts) -> v1::NodeFacts {
    let executors = facts.executors.iter().map(|(kind, status)| v1::ExecutorStatus {
        kind: kind.to_proto(),
        ready: status.ready,
        detail: status.detail.clone(),
        missing: status.missing.iter().map(|feature| feature.to_proto()).collect(),
    });

    v1::NodeFacts {
        capacity: facts.capacity.clone(),
        attributes: facts.attributes.clone(),
        executors: executors.collect(),
        run_dirs: facts.run_dirs.clone(),
        shared: facts.shared.clone(),
        unhealthy: facts.unhealthy.clone(),
        shutting_down: facts.shutting_down,
        over_disk_quota: facts.over_disk_quota.clone(),
    }
}

/// Like [`to_proto`], but shortens what changes at run time until the servers accept it. Otherwise a long error
/// message, or many tenants over their disk quota, would keep the node from registering.
pub fn to_proto_bounded(facts: &NodeFacts) -> v1::NodeFacts {
    let mut message = to_proto(facts);
    let details = message.executors.iter_mut().map(|status| &mut status.detail);
    for text in details.chain(&mut message.unhealthy).chain(message.over_disk_quota.values_mut()) {
        text.truncate(text.floor_char_boundary(FACT_TEXT_MAX));
    }

    // Drop the explanations before any tenant's name.
    if message.encoded_len() > FACTS_BYTES_MAX {
        message.over_disk_quota.values_mut().for_each(String::clear);
    }

    // The node still rejects the attempts of the tenants that are left out.
    let mut excess = message.encoded_len().saturating_sub(FACTS_BYTES_MAX);
    while excess > 0
        && let Some((tenant, _)) = message.over_disk_quota.pop_last()
    {
        excess = excess.saturating_sub(tenant.len());
    }

    message
}

/// Validates the capacity of a node or of a pool's instances.
pub(super) fn capacity_from_proto(
    amounts: BTreeMap<String, u64>,
    field: &str,
) -> Result<NamedResources, Error> {
    let amounts = resources_from_proto(amounts, field)?;
    for (name, amount) in &amounts {
        check_range(*amount, 0, CAPACITY_MAX, &format!("{field}.{name}"))?;
    }
    Ok(amounts)
}

/// Validates the resource names and their count.
pub(super) fn resources_from_proto(
    amounts: BTreeMap<String, u64>,
    field: &str,
) -> Result<NamedResources, Error> {
    check_len(amounts.len(), RESOURCES_MAX, field)?;
    for resource in amounts.keys() {
        check_name(resource, NameKind::Resource, field)?;
    }
    Ok(amounts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_facts_over_total_size_limit() {
        let attribute = |number: usize| (format!("a{number}"), "x".repeat(FACT_TEXT_MAX));
        let facts = |attributes: usize| v1::NodeFacts {
            attributes: (0..attributes).map(attribute).collect(),
            ..v1::NodeFacts::default()
        };
        assert!(from_proto(facts(15)).is_ok());
        let error = from_proto(facts(16)).unwrap_err().to_string();
        assert!(error.contains("facts"), "{error}");
    }
}
