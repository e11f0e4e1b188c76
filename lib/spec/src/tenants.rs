//! Parser for tenant configuration files.

use berth_types::command::TenantInTree;
use berth_types::resources::NamedResources;
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::{Diagnostic, Report};
use crate::reader::object::object;
use crate::reader::{Reader, Slot, Spanned};
use crate::shape::Shape;
use crate::shape::amount::Amount;
use crate::shape::job::NotifyList;
use crate::shape::number::IntIn;
use crate::shape::standalone::parse_amount;
use crate::shape::text::{Flag, Name};
use crate::syntax::source::{self, Span};
use crate::syntax::tree::Node;
use crate::syntax::yaml;

const COUNT_MAX: u64 = u32::MAX as u64;

object! {
    /// A tenant configuration file.
    FileFields, "the tenants file" {
        /// The tenants, in any order.
        required tenants: Vec<Spanned<TenantFields>>;
    }
}

object! {
    /// A tenant. Omitted settings are reset to their defaults.
    TenantFields, "tenant" {
        /// Tenant name, unique in the cluster.
        required name: Name;
        /// Parent tenant. For a name such as `shop--acme`, the default is `shop`.
        optional parent: Name;
        /// Fair-share weight relative to sibling tenants.
        optional weight: Amount = "1";
        /// Resources that are always available to the tenant.
        optional guarantee: Amounts, aka "guaranteed", aka "min", aka "nominalquota";
        /// Maximum resources that the tenant can use.
        optional limit: Amounts, aka "limits", aka "max", aka "quota";
        /// Maximum number of running tasks.
        optional max_running: IntIn<0, COUNT_MAX>;
        /// Maximum number of queued tasks.
        optional max_queued: IntIn<0, COUNT_MAX>;
        /// Rate limit for submissions and all other writes.
        optional submissions_per_second: IntIn<1, COUNT_MAX>, aka "rate";
        /// Whether the memory limit counts what tasks request instead of their `memory_max`.
        optional memory_overcommit: Flag;
        /// Default notification channels for jobs that do not set `notify`.
        optional notify: NotifyList;
    }
}

/// Resource quantities such as `{ cpu: 4, memory: 8Gi }`. Unlike task requests, they may be zero or exceed
/// the per-task limits.
#[derive(Debug, Clone)]
pub(crate) struct Amounts(NamedResources);

impl Shape for Amounts {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let help = "use { cpu: 4, memory: 8Gi }";
        let amounts = reader.entries(node, "a map of resources to quantities", help, |entry, reader| {
            let quantity = reader.scalar(&entry.value, "a quantity")?;
            match parse_amount(&entry.key, &quantity.text) {
                Ok(amount) => Some(amount),
                Err(error) => reader.reject(reader.invalid_value(entry.value.span, error.to_string())),
            }
        })?;

        Some(Amounts(amounts.into_iter().map(|(name, amount)| (name, amount.value)).collect()))
    }

    fn schema() -> Value {
        json!({ "type": "object" })
    }
}

/// Parses a tenant configuration in YAML or JSON. `name` identifies the file in messages.
///
/// # Errors
/// If the text is invalid, returns a report of all diagnostics, in source order.
pub fn parse_tenants(text: &[u8], name: &str) -> Result<Vec<TenantInTree>, Report> {
    let source = source::decode(text, name).map_err(|error| Report::new(error.0, vec![error.1]))?;
    let documents = yaml::read(&source);
    let mut reader = Reader::new(&source);
    for problem in &documents.problems {
        reader.report(problem.clone());
    }

    let file = match documents.roots.as_slice() {
        [root] => FileFields::read(root, &mut reader),
        _ => reader.reject(Diagnostic::new(
            Code::WrongDocument,
            Span::START,
            "expected exactly one document, with a `tenants` list",
        )),
    };
    let tenants =
        file.and_then(|file| file.tenants.value()?.iter().map(|fields| tenant(&fields.value)).collect());

    match tenants {
        Some(tenants) if !reader.has_errors() => Ok(tenants),
        _ => {
            let diagnostics = reader.into_diagnostics();
            Err(Report::new(source, diagnostics))
        }
    }
}

fn tenant(fields: &TenantFields) -> Option<TenantInTree> {
    fn count<const MIN: u64>(slot: &Slot<IntIn<MIN, COUNT_MAX>>) -> Option<u32> {
        u32::try_from(slot.value()?.0).ok()
    }
    let amounts = |slot: &Slot<Amounts>| slot.value().map(|amounts| amounts.0.clone()).unwrap_or_default();

    let mut tenant = TenantInTree::new(&fields.name.value()?.0);
    tenant.set_weight_milli(fields.weight.value()?.0);
    if let Some(parent) = fields.parent.value() {
        tenant.parent.clone_from(&parent.0);
    }

    tenant.spec.limit = amounts(&fields.limit);
    tenant.spec.notify = fields.notify.value().map(|list| list.0.clone()).unwrap_or_default();

    tenant.policy.guarantee = amounts(&fields.guarantee);
    tenant.policy.running_max = count(&fields.max_running);
    tenant.policy.queued_max = count(&fields.max_queued);
    tenant.policy.submissions_per_second = count(&fields.submissions_per_second);
    tenant.policy.memory_overcommit = fields.memory_overcommit.value().is_some_and(|allowed| allowed.0);
    Some(tenant)
}
