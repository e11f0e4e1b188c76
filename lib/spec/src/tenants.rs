//! Reads a file with the settings of tenants.

use berth_types::command::TenantInTree;
use berth_types::resources::NamedResources;
use serde_json::{Value, json};

use crate::code::Code;
use crate::diagnostic::{Diagnostic, Report};
use crate::reader::object::object;
use crate::reader::{At, Reader, Slot};
use crate::shape::Shape;
use crate::shape::amount::Amount;
use crate::shape::job::NotifyList;
use crate::shape::number::IntIn;
use crate::shape::standalone::parse_amount;
use crate::shape::text::Name;
use crate::syntax::source::{self, Span};
use crate::syntax::tree::Node;
use crate::syntax::yaml;

const COUNT_MAX: u64 = u32::MAX as u64;

object! {
    /// A file of tenants.
    FileFields, "file of tenants" {
        /// The tenants, in any order.
        required tenants: Vec<At<TenantFields>>;
    }
}

object! {
    /// A tenant. Settings that are left out get their defaults.
    TenantFields, "tenant" {
        /// Unique in the cluster.
        required name: Name;
        /// The tenant above it.
        optional parent: Name;
        /// Its share relative to its siblings.
        optional weight: Amount = "1";
        /// What it gets whenever it asks.
        optional guarantee: Amounts, aka "guaranteed", aka "min", aka "nominalquota";
        /// The most that it may use.
        optional limit: Amounts, aka "limits", aka "max", aka "quota";
        /// The most that it may use above its guarantee.
        optional borrowing_limit: Amounts, aka "borrow";
        /// The most of its guarantee that others may use.
        optional lending_limit: Amounts, aka "lend";
        /// The most tasks that run at a time.
        optional max_running: IntIn<0, COUNT_MAX>;
        /// The most tasks that may wait for a node.
        optional max_queued: IntIn<0, COUNT_MAX>;
        /// How fast it may submit.
        optional submissions_per_second: IntIn<1, COUNT_MAX>, aka "rate";
        /// Who is told about jobs whose specs do not say it.
        optional notify: NotifyList;
    }
}

/// `{ cpu: 4, memory: 8Gi }`. An amount may be 0, or more than any task can ask for.
#[derive(Debug, Clone)]
pub(crate) struct Amounts(NamedResources);

impl Shape for Amounts {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let wanted = ("a map of resources and amounts", "write { cpu: 4, memory: 8Gi }");
        let amounts = reader.entries(node, wanted, |entry, reader| {
            match parse_amount(&entry.key, &reader.scalar(&entry.value, "an amount")?.text) {
                Ok(amount) => Some(amount),
                Err(error) => reader.refuse(reader.illegal(entry.value.span, error.to_string())),
            }
        })?;
        Some(Amounts(amounts.into_iter().map(|(name, amount)| (name, amount.value)).collect()))
    }

    fn schema() -> Value {
        json!({ "type": "object" })
    }
}

/// Reads tenants from YAML or JSON. `name` is that of the file.
///
/// # Errors
/// Every mistake, in the order of the text.
pub fn parse_tenants(text: &[u8], name: &str) -> Result<Vec<TenantInTree>, Report> {
    let source = source::decode(text, name).map_err(|refused| Report::new(refused.0, vec![refused.1]))?;
    let (documents, mut reader) = (yaml::read(&source), Reader::new(&source));
    documents.problems.iter().for_each(|problem| reader.note(problem.clone()));
    let file = match documents.roots.as_slice() {
        [root] => FileFields::read(root, &mut reader),
        _ => reader.refuse(Diagnostic::new(
            Code::WrongDocument,
            Span::START,
            "the file needs one document with the list `tenants`",
        )),
    };
    let tenants =
        file.and_then(|file| file.tenants.value()?.iter().map(|fields| tenant(&fields.value)).collect());
    let (tenants, found) = (tenants.filter(|_| !reader.has_errors()), reader.into_found());
    tenants.ok_or_else(|| Report::new(source, found))
}

fn tenant(fields: &TenantFields) -> Option<TenantInTree> {
    fn count<const MIN: u64>(slot: &Slot<IntIn<MIN, COUNT_MAX>>) -> Option<u32> {
        u32::try_from(slot.value()?.0).ok()
    }
    let amounts = |slot: &Slot<Amounts>| slot.value().map(|amounts| amounts.0.clone()).unwrap_or_default();
    let mut tenant = TenantInTree::new(&fields.name.value()?.0);
    tenant.set_weight_milli(fields.weight.value()?.0);
    tenant.parent = fields.parent.value().map(|name| name.0.clone()).unwrap_or_default();
    tenant.spec.limit = amounts(&fields.limit);
    tenant.spec.notify = fields.notify.value().map(|list| list.0.clone()).unwrap_or_default();
    tenant.terms.guarantee = amounts(&fields.guarantee);
    tenant.terms.borrowing_limit = amounts(&fields.borrowing_limit);
    tenant.terms.lending_limit = amounts(&fields.lending_limit);
    tenant.terms.running_max = count(&fields.max_running);
    tenant.terms.queued_max = count(&fields.max_queued);
    tenant.terms.submissions_per_second = count(&fields.submissions_per_second);
    Some(tenant)
}
