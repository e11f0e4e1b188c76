//! Serializes `for_each_tenant`.

use std::collections::BTreeMap;

use berth_types::job_spec::{ForEachTenant, JobSpec, Values};

use super::node::{Map, Node, list, literal, plain, quoted};

/// Returns the whole field, with one line per tenant.
pub(super) fn for_each_tenant(ForEachTenant { params, except }: &ForEachTenant) -> Node {
    let params = Node::BlockMap(Map::named(params.iter().map(|(tenant, params)| (tenant, values(params)))));
    let fields =
        Node::BlockMap(Map::new().non_empty("except", list(except, quoted)).non_empty("params", params));
    if fields.is_empty() { plain(true) } else { fields }
}

/// Returns each part of the field that is set, by path.
pub(super) fn parts(job: &JobSpec) -> BTreeMap<String, Node> {
    let Some(ForEachTenant { params, except }) = job.for_each_tenant() else { return BTreeMap::new() };
    let mut parts = BTreeMap::from([("for_each_tenant".to_owned(), plain(true))]);
    parts.extend((!except.is_empty()).then(|| ("for_each_tenant.except".to_owned(), list(except, quoted))));
    for (tenant, params) in params {
        parts.insert(format!("for_each_tenant.params.{tenant}"), values(params));
    }
    parts
}

fn values(values: &Values) -> Node {
    Map::named(values.iter().map(|(name, value)| (name, literal(value)))).into()
}
