//! `berth tenant apply | list | show`

use std::collections::{BTreeMap, BTreeSet};

use berth_client::api::{Notify, TenantSpec, TenantView};
use berth_client::{Client, Error};
use berth_core::resources::{CPU, MEMORY};
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::{Value, json};

use crate::exit::Exit;
use crate::failure::Failure;
use crate::session::Session;
use crate::units::parse_amount;
use crate::view::tenant as view;
use crate::{complete, json, units, words};

/// What every node has.
const USUAL: [&str; 2] = [CPU, MEMORY];

#[derive(Debug, Subcommand)]
pub(crate) enum Tenant {
    /// Add a tenant, or change what is given and leave the rest
    ///
    /// A new tenant has weight 1 and no limits. A change is made to what is read just before: of two changes of one tenant
    /// at the same time the later one may undo the other.
    Apply {
        name: String,
        /// The most it may use at any time, such as cpu=4 or memory=1.5Gi; repeat it or separate with commas
        #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',', value_parser = parse_amount)]
        limit: Vec<(String, u64)>,
        /// Lift the limit of this resource; repeat it or separate with commas
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        no_limit: Vec<String>,
        /// Who is told when a job fails whose spec does not say it: a channel of the servers; repeat it or separate with
        /// commas
        #[arg(long, value_name = "CHANNEL", value_delimiter = ',')]
        notify: Vec<String>,
        /// Tell nobody about jobs whose specs name no channel
        #[arg(long, conflicts_with = "notify")]
        no_notify: bool,
        /// Its share relative to other tenants
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        weight: Option<u32>,
    },
    /// List the tenants with their limits and what they use
    List,
    /// Show a tenant
    Show {
        #[arg(add = ArgValueCandidates::new(complete::tenants))]
        name: String,
    },
}

/// The settings of a tenant after a change. Settings that are not given keep their values.
fn changed(
    name: String,
    before: Option<TenantView>,
    limit: Vec<(String, u64)>,
    no_limit: &[String],
    weight: Option<u32>,
    notify: Option<Vec<Notify>>,
) -> Result<TenantSpec, Failure> {
    let before = before.unwrap_or_else(|| TenantView { weight: 1, ..TenantView::default() });
    if let Some((both, _)) = limit.iter().find(|(name, _)| no_limit.contains(name)) {
        return Err(Failure::usage(format!("`{both}` is given with --limit and with --no-limit")));
    }
    let mut limits = before.limit;
    for name in no_limit {
        if limits.remove(name).is_none() {
            let message = format!("there is no limit of `{name}` to lift");
            let known: Vec<&str> = limits.keys().map(String::as_str).collect();
            let help = if known.is_empty() {
                "it has none".to_owned()
            } else {
                format!("it has: {}", known.join(", "))
            };
            return Err(Failure::usage(message).help(help));
        }
    }
    limits.extend(limit);
    Ok(TenantSpec {
        name,
        weight: weight.unwrap_or(before.weight),
        limit: limits,
        notify: notify.unwrap_or(before.notify),
    })
}

/// Warns about limits that limit nothing: of what no node has, and of more than all nodes have together. Most often such a name or
/// number is a slip.
async fn check_limits(session: &Session, client: &Client, limits: &[(String, u64)]) -> Result<(), Failure> {
    if limits.is_empty() {
        return Ok(());
    }
    let mut all: BTreeMap<String, u64> = USUAL.map(|name| (name.to_owned(), 0)).into();
    for (name, amount) in client
        .nodes()
        .collect()
        .await?
        .into_iter()
        .filter_map(|node| node.facts)
        .flat_map(|facts| facts.capacity)
    {
        let sum = all.entry(name).or_default();
        *sum = sum.saturating_add(amount);
    }
    for (name, limit) in limits {
        match all.get(name) {
            Some(&sum) if sum > 0 && *limit > sum => session.output.warn(&format!(
                "all nodes together have {} {name}, so a limit of {} limits nothing for now",
                units::amount(name, sum),
                units::exact(name, *limit)
            )),
            Some(_) => {}
            None => {
                // Short names such as `gpu` and `cpu` are not taken for each other.
                let meant = berth_spec::nearest(name, all.keys().map(String::as_str));
                if let Some(meant) = meant.filter(|_| name.len() > 3) {
                    return Err(Failure::usage(format!("there is no resource `{name}`"))
                        .help(format!("did you mean `{meant}`?")));
                }
                session.output.warn(&format!("no node has `{name}` yet, so this limits nothing for now"));
            }
        }
    }
    Ok(())
}

/// The settings that differ, each with its value before and after.
fn differences(before: Option<&TenantView>, after: &TenantSpec) -> Vec<(String, String, String)> {
    let new = TenantView { weight: 1, ..TenantView::default() };
    let before = before.unwrap_or(&new);
    let limit = |limits: &BTreeMap<String, u64>, name: &str| {
        limits.get(name).map_or_else(|| "none".to_owned(), |amount| units::exact(name, *amount))
    };
    let names: BTreeSet<&String> = before.limit.keys().chain(after.limit.keys()).collect();
    let limits = names
        .into_iter()
        .map(|name| (format!("limit of {name}"), limit(&before.limit, name), limit(&after.limit, name)));
    let weight = ("weight".to_owned(), before.weight.to_string(), after.weight.to_string());
    let notify = ("notify".to_owned(), words::notify(&before.notify), words::notify(&after.notify));
    [weight].into_iter().chain(limits).chain([notify]).filter(|(_, old, new)| old != new).collect()
}

impl Tenant {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Tenant::Apply { name, limit, no_limit, notify, no_notify, weight } => {
                let before = match client.tenant(&name).await {
                    Ok(tenant) => Some(tenant),
                    Err(Error::NotFound { .. }) => None,
                    Err(error) => return Err(error.into()),
                };
                let added = before.is_none();
                check_limits(session, &client, &limit).await?;
                let notify = notify.into_iter().map(|channel| Notify { channel, on: Vec::new() });
                let notify =
                    Some(notify.collect::<Vec<_>>()).filter(|notify| no_notify || !notify.is_empty());
                let spec = changed(name, before.clone(), limit, &no_limit, weight, notify)?;
                client.apply_tenant(spec.clone()).await?;
                let differences = differences(before.as_ref(), &spec);
                let what = match (added, differences.as_slice()) {
                    (true, _) => "added",
                    (false, []) => "unchanged",
                    (false, _) => "changed",
                };
                let lines =
                    differences.iter().map(|(name, old, new)| format!("  ~ {name}: {old} -> {new}\n"));
                let text = format!(
                    "{}: {what}, weight {}, limits: {}, tells {}\n{}",
                    berth_spec::escape(&spec.name),
                    spec.weight,
                    berth_spec::escape(&units::limits(&spec.limit)),
                    berth_spec::escape(&words::notify(&spec.notify)),
                    lines.collect::<String>(),
                );
                let json = || {
                    json!({
                        "tenant": spec.name,
                        "added": added,
                        "weight": spec.weight,
                        "limit": spec.limit,
                        "notify": json::notify(&spec.notify),
                        "differences": differences
                            .iter()
                            .map(|(name, old, new)| json!({ "field": name, "before": old, "after": new }))
                            .collect::<Vec<Value>>(),
                    })
                };
                session.output.data(|| text, json)?;
            }
            Tenant::List => {
                let tenants = client.tenants().collect().await?;
                let json = || json!({ "tenants": tenants.iter().map(json::tenant).collect::<Vec<Value>>() });
                session.output.data(|| view::list(&tenants), json)?;
            }
            Tenant::Show { name } => {
                let tenant = client.tenant(&name).await?;
                session.output.data(|| view::show(&tenant), || json::tenant(&tenant))?;
            }
        }
        Ok(Exit::Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acme() -> TenantView {
        let limit = [("cpu".to_owned(), 4000), ("memory".to_owned(), 1 << 30)].into();
        let notify = vec![Notify { channel: "ops".into(), on: Vec::new() }];
        TenantView { name: "acme".into(), weight: 3, limit, notify, ..TenantView::default() }
    }

    #[test]
    fn what_is_not_given_of_a_tenant_stays() {
        let spec = changed("acme".into(), Some(acme()), Vec::new(), &[], Some(2), None).unwrap();
        assert_eq!((spec.weight, spec.limit.len(), spec.notify.len()), (2, 2, 1));
        let spec = changed(
            "acme".into(),
            Some(acme()),
            vec![("gpu".into(), 2000)],
            &["cpu".into()],
            None,
            Some(vec![]),
        )
        .unwrap();
        assert_eq!((spec.weight, spec.notify.len()), (3, 0));
        assert_eq!(spec.limit, [("memory".to_owned(), 1 << 30), ("gpu".to_owned(), 2000)].into());
        let lines: Vec<_> =
            differences(Some(&acme()), &spec).into_iter().map(|(name, old, new)| [name, old, new]).collect();
        assert_eq!(
            lines,
            [["limit of cpu", "4", "none"], ["limit of gpu", "none", "2"], ["notify", "ops", "nobody"]]
        );
        let new = changed("new".into(), None, Vec::new(), &[], None, None).unwrap();
        assert_eq!((new.weight, new.limit.len()), (1, 0));
    }

    #[test]
    fn a_limit_that_is_not_there_cannot_be_lifted() {
        let lift = |name: &str| changed("acme".into(), Some(acme()), Vec::new(), &[name.into()], None, None);
        assert_eq!(lift("gpu").unwrap_err().exit(), Exit::Usage);
        let both = changed("acme".into(), Some(acme()), vec![("cpu".into(), 1)], &["cpu".into()], None, None);
        assert_eq!(both.unwrap_err().exit(), Exit::Usage);
    }
}
