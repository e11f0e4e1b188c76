//! The `for_each_tenant` field of a job template.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::job_spec::{ForEachTenant, Tenancy, Values};
use serde_json::{Value, json};

use crate::fields::ForEachTenantFields;
use crate::reader::Reader;
use crate::shape::Shape;
use crate::shape::text::{Flag, check_key};
use crate::shape::value::{ParamDefault, without_variables};
use crate::syntax::tree::{self, Node};

/// `true`, `false`, or a map with `params` and `except`.
#[derive(Debug)]
pub(crate) struct TenancyShape(pub(crate) Tenancy);

impl Shape for TenancyShape {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        if matches!(node.value, tree::Value::Scalar(_)) {
            let Flag(is_template) = Flag::read(node, reader)?;
            let tenancy = if is_template { Tenancy::Template(Arc::default()) } else { Tenancy::Own };
            return Some(TenancyShape(tenancy));
        }

        let fields = ForEachTenantFields::read(node, reader)?;
        let excluded = fields.except.value().into_iter().flatten();
        let children = ForEachTenant {
            params: fields.params.value().map(|params| params.0.clone()).unwrap_or_default(),
            except: excluded.map(|name| name.value.0.clone()).collect(),
        };
        Some(TenancyShape(Tenancy::Template(Arc::new(children))))
    }

    fn schema() -> Value {
        json!({ "oneOf": [Flag::schema(), ForEachTenantFields::schema()] })
    }
}

/// Parameter values by tenant.
#[derive(Debug)]
pub(crate) struct TenantParams(pub(crate) BTreeMap<String, Values>);

impl Shape for TenantParams {
    fn read(node: &Node, reader: &mut Reader<'_>) -> Option<Self> {
        let help = "use { TENANT: { PARAMETER: VALUE } }";
        let tenants = reader.entries(node, "a map of tenants to values", help, |tenant, reader| {
            check_key(tenant, reader);
            let values =
                reader.entries(&tenant.value, "a map of parameters to values", help, |param, reader| {
                    let value = ParamDefault::read(&param.value, reader)?;
                    without_variables(&value.template, &param.value, reader)
                })?;
            Some(values.into_iter().map(|(name, at)| (name, at.value)).collect::<Values>())
        })?;
        Some(TenantParams(tenants.into_iter().map(|(tenant, at)| (tenant, at.value)).collect()))
    }

    fn schema() -> Value {
        let values = json!({ "type": "object", "additionalProperties": ParamDefault::schema() });
        json!({ "type": "object", "additionalProperties": values })
    }
}

#[cfg(test)]
mod tests {
    use berth_types::job_spec::JobSpec;

    use crate::write::diff::{Change, changes};

    fn parse(field: &str) -> Result<JobSpec, String> {
        let text = format!(
            "apiVersion: berth/v1\nkind: Job\nname: j\nfor_each_tenant: {field}\nschedule: {{ every: 1h }}\n\
             params: {{ n: {{ type: integer }}, sites: {{ type: list }} }}\n\
             tasks: [{{ name: a, count: '${{params.n}}', exec: {{ command: [date] }} }}]\n"
        );
        crate::parse(text.as_bytes(), "j").map(|parsed| parsed.job).map_err(|report| report.render(false))
    }

    #[test]
    fn round_trips_and_diffs_by_tenant() {
        let [before, after] = [1, 2].map(|n| {
            parse(&format!(
                "{{ except: [c], params: {{ a: {{ n: {n} }}, b: {{ sites: [de, '$${{x}}'] }}, d: {{}} }} }}"
            ))
            .unwrap()
        });
        assert_eq!(crate::parse(crate::to_yaml(&before).as_bytes(), "j").ok().unwrap().job, before);
        let lines: Vec<String> = changes(&before, &after).iter().map(Change::line).collect();
        assert_eq!(lines, [r#"~ for_each_tenant.params.a: { "n": "1" } -> { "n": "2" }"#]);
    }

    #[test]
    fn rejects_values_that_no_instance_could_use() {
        for (field, expected) in [
            ("false", "starts automatically"),
            ("{ params: { a: { m: 1 } } }", "unknown parameter `m`"),
            ("{ params: { a: { n: x } } }", "expected an integer"),
            ("{ params: { a: { n: -1 } } }", "`count`"),
            ("{ params: { a: { n: '${tenant}' } } }", "cannot contain variables"),
            ("{ params: { a: { n: 1 } }, except: [a] }", "no effect"),
        ] {
            let error = parse(field).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
