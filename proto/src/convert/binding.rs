//! Conversions of node bindings.

use berth_types::command::UpdateMask;
use berth_types::model::{DEFAULT_POOL, NodeBinding, POOL_ATTRIBUTE};
use berth_types::name::NameKind;
use prost::Message;

use super::facts::ATTRIBUTE_KEY_MAX;
use super::field::{check_len, check_name, check_text};
use super::mask::Fields;
use super::{Error, ErrorKind};
use crate::{FieldMask, v1};

/// Validates and converts a binding.
///
/// # Errors
/// If a name is invalid, the binding is too large, or it sets an attribute that only the agent can know.
pub fn from_proto(binding: v1::NodeBinding) -> Result<NodeBinding, Error> {
    check_len(binding.encoded_len(), NodeBinding::BYTES_MAX, "binding")?;

    let pool = if binding.pool.is_empty() { DEFAULT_POOL.to_owned() } else { binding.pool };
    check_name(&pool, NameKind::Object, "binding.pool")?;
    for tenant in &binding.tenants {
        check_name(tenant, NameKind::Object, "binding.tenants")?;
    }

    for name in binding.attributes.keys() {
        check_text(name, ATTRIBUTE_KEY_MAX, "binding.attributes")?;
        if name.is_empty() || name == POOL_ATTRIBUTE || NodeBinding::is_agent_attribute(name) {
            let rule = "a name cannot be empty, be `pool`, or start with `berth.` or `allows.`";
            return Err(Error::at("binding.attributes", ErrorKind::Invalid(rule)));
        }
    }

    Ok(NodeBinding { pool, attributes: binding.attributes, tenants: binding.tenants.into_iter().collect() })
}

/// Converts an update of a node's binding. The state machine checks the merged binding.
///
/// # Errors
/// See [`from_proto`]. Also fails if the mask has an unknown path.
pub fn update_from_proto(
    binding: v1::NodeBinding,
    mask: Option<FieldMask>,
) -> Result<(NodeBinding, UpdateMask), Error> {
    let has_pool = !binding.pool.is_empty();
    let binding = from_proto(binding)?;

    let mask = Fields::default()
        .value("pool", has_pool)
        .map("attributes", &binding.attributes)
        .value("tenants", !binding.tenants.is_empty())
        .resolve(mask.as_ref())?;
    Ok((binding, mask))
}

pub fn to_proto(binding: &NodeBinding) -> v1::NodeBinding {
    let NodeBinding { pool, attributes, tenants } = binding.clone();
    v1::NodeBinding { pool, attributes, tenants: tenants.into_iter().collect() }
}
