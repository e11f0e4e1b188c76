//! What an agent says about its machine.

use std::collections::BTreeMap;

use berth_types::job_spec::ExecutorKind;
use berth_types::model::{ExecutorOffer, Isolation, NodeFacts};
use berth_types::name::{NAME_MAX, Named};
use berth_types::resources::NamedResources;
use prost::Message;

use super::field::{length, name, text};
use super::{Choice, Error, Fault};
use crate::v1;

/// The most resources that a node can offer, a tenant can limit or a task can ask for.
pub const RESOURCES_MAX: usize = 64;
/// The most attributes of a node.
pub const ATTRIBUTES_MAX: usize = 256;
/// The most bytes of all facts of a node together. Every snapshot has them in one record.
pub const FACTS_BYTES_MAX: usize = 64 * 1024;
/// The longest key of an attribute, in bytes.
pub const ATTRIBUTE_KEY_MAX: usize = 128;
/// The longest value of an attribute, detail of an executor or path, in bytes.
pub const FACT_TEXT_MAX: usize = 4096;

/// Converts and checks what a message says about a machine.
///
/// # Errors
/// When a name is not legal, a limit is exceeded, or an executor is unknown or occurs twice.
pub fn from_proto(facts: v1::NodeFacts) -> Result<NodeFacts, Error> {
    length(facts.encoded_len(), FACTS_BYTES_MAX, "facts")?;
    length(facts.attributes.len(), ATTRIBUTES_MAX, "attributes")?;
    for (key, value) in &facts.attributes {
        text(key, ATTRIBUTE_KEY_MAX, "attributes")?;
        text(value, FACT_TEXT_MAX, "attributes")?;
    }
    text(&facts.run_dirs, FACT_TEXT_MAX, "run_dirs")?;
    if let Some(shared) = &facts.shared {
        text(shared, NAME_MAX, "shared")?;
    }
    if let Some(trouble) = &facts.trouble {
        text(trouble, FACT_TEXT_MAX, "trouble")?;
    }
    for (tenant, why) in &facts.over_budget {
        text(tenant, NAME_MAX, "over_budget")?;
        text(why, FACT_TEXT_MAX, "over_budget")?;
    }
    let mut executors = BTreeMap::new();
    for (place, offer) in facts.executors.into_iter().enumerate() {
        let fault = |error: Error| error.element(place).inside("executors");
        let kind = ExecutorKind::from_proto(offer.kind, "kind").map_err(fault)?;
        text(&offer.detail, FACT_TEXT_MAX, "detail").map_err(fault)?;
        let missing = offer.missing.into_iter().map(|part| Isolation::from_proto(part, "missing"));
        let missing = missing.collect::<Result<_, _>>().map_err(fault)?;
        let offer = ExecutorOffer { ready: offer.ready, detail: offer.detail, missing };
        if executors.insert(kind, offer).is_some() {
            return Err(fault(Error::at("kind", Fault::Twice(kind.word().to_owned()))));
        }
    }
    Ok(NodeFacts {
        capacity: resources_from_proto(facts.capacity, "capacity")?,
        attributes: facts.attributes,
        executors,
        run_dirs: facts.run_dirs,
        shared: facts.shared,
        trouble: facts.trouble,
        over_budget: facts.over_budget,
    })
}

pub fn to_proto(facts: &NodeFacts) -> v1::NodeFacts {
    v1::NodeFacts {
        capacity: facts.capacity.clone(),
        attributes: facts.attributes.clone(),
        executors: facts
            .executors
            .iter()
            .map(|(kind, offer)| v1::ExecutorOffer {
                kind: kind.to_proto(),
                ready: offer.ready,
                detail: offer.detail.clone(),
                missing: offer.missing.iter().map(|part| part.to_proto()).collect(),
            })
            .collect(),
        run_dirs: facts.run_dirs.clone(),
        shared: facts.shared.clone(),
        trouble: facts.trouble.clone(),
        over_budget: facts.over_budget.clone(),
    }
}

/// Checks the names and the number of the resources.
pub(super) fn resources_from_proto(
    amounts: BTreeMap<String, u64>,
    field: &str,
) -> Result<NamedResources, Error> {
    length(amounts.len(), RESOURCES_MAX, field)?;
    for resource in amounts.keys() {
        name(resource, Named::Resource, field)?;
    }
    Ok(amounts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn facts_are_refused_when_they_are_too_much_though_each_is_short_enough() {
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
