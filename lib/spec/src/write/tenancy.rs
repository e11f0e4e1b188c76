//! Serializes `for_each_tenant`.

use std::collections::BTreeMap;

use berth_types::job_spec::template::Template;
use berth_types::job_spec::{ForEachTenant, JobSpec, Values};

use super::{list, map, template};
use crate::diagnostic::wording::double_quote;

/// Returns the whole field, with one line per tenant.
pub(super) fn to_yaml(children: &ForEachTenant) -> String {
    if *children == ForEachTenant::default() {
        return "for_each_tenant: true".to_owned();
    }
    let mut lines = vec!["for_each_tenant:".to_owned()];
    lines.extend(except(children).map(|tenants| format!("  except: {tenants}")));
    lines.extend((!children.params.is_empty()).then(|| "  params:".to_owned()));
    for (tenant, params) in &children.params {
        lines.push(format!("    {}: {}", double_quote(tenant), values(params)));
    }
    lines.join("\n")
}

/// Returns the YAML value of each part of the field that is set, by path.
pub(super) fn fields(job: &JobSpec) -> BTreeMap<String, String> {
    let Some(children) = job.for_each_tenant() else { return BTreeMap::new() };
    let mut fields = BTreeMap::from([("for_each_tenant".to_owned(), "true".to_owned())]);
    fields.extend(except(children).map(|tenants| ("for_each_tenant.except".to_owned(), tenants)));
    for (tenant, params) in &children.params {
        fields.insert(format!("for_each_tenant.params.{tenant}"), values(params));
    }
    fields
}

fn except(children: &ForEachTenant) -> Option<String> {
    (!children.except.is_empty()).then(|| list(children.except.iter().map(|tenant| double_quote(tenant))))
}

fn values(values: &Values) -> String {
    map(values
        .iter()
        .map(|(name, value)| format!("{}: {}", double_quote(name), template(&Template::literal(value)))))
}
