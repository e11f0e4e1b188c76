//! `berth tenant apply`

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use berth_client::Client;
use berth_client::api::Notify;
use berth_proto::convert::{self, notify, tenant};
use berth_types::command::TenantInTree;
use berth_types::model::Terms;
use berth_types::resources::{CPU, MEMORY, NamedResources};
use clap::Args;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::{units, words};
use crate::session::Session;

/// What every node has.
const USUAL: [&str; 2] = [CPU, MEMORY];

/// A resource with its amount; `None` takes the amount away.
type Amount = (String, Option<u64>);

/// A number of tasks or submissions; `None` for no limit.
type Most = Option<u32>;

#[derive(Debug, Args)]
pub(crate) struct Apply {
    #[arg(required_unless_present = "file")]
    name: Option<String>,
    /// Set all tenants of this file, or none; settings that it leaves out get their defaults
    #[arg(short, long, conflicts_with_all = ["name", "Settings"])]
    file: Option<PathBuf>,
    /// Allow limits below the present use, and guarantees above what the nodes have; nothing is stopped
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, Default, Args)]
struct Settings {
    /// The tenant above it
    #[arg(long, value_name = "TENANT")]
    parent: Option<String>,
    /// Move it to the root of the tree
    #[arg(long, conflicts_with = "parent")]
    no_parent: bool,
    /// Its share relative to its siblings, such as 2 or 0.5
    #[arg(long, value_parser = weight)]
    weight: Option<u64>,
    /// What it gets whenever it asks; tasks of tenants that have borrowed it are stopped and start again later
    #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',', value_parser = amount)]
    guarantee: Vec<Amount>,
    /// The most it may use at any time
    #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',', value_parser = amount)]
    limit: Vec<Amount>,
    /// The same as --limit NAME=none
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    no_limit: Vec<String>,
    /// The most it may use above its guarantee
    #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',', value_parser = amount)]
    borrowing_limit: Vec<Amount>,
    /// The most of its guarantee that others may use
    #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',', value_parser = amount)]
    lending_limit: Vec<Amount>,
    /// The most tasks that run at a time
    #[arg(long, value_name = "N|none", value_parser = most)]
    max_running: Option<Most>,
    /// Refuse requests for runs if more tasks would wait for a node
    #[arg(long, value_name = "N|none", value_parser = most)]
    max_queued: Option<Most>,
    /// How fast it may submit
    #[arg(long, value_name = "N|none", value_parser = most)]
    submissions_per_second: Option<Most>,
    /// Who is told when a job fails whose spec does not say it: a channel of the servers; repeat it or separate with
    /// commas
    #[arg(long, value_name = "CHANNEL", value_delimiter = ',')]
    notify: Vec<String>,
    /// Tell nobody about jobs whose specs name no channel
    #[arg(long, conflicts_with = "notify")]
    no_notify: bool,
}

fn amount(text: &str) -> Result<Amount, String> {
    match text.strip_suffix("=none") {
        Some(name) => Ok((name.to_owned(), None)),
        None => units::parse_amount(text).map(|(name, amount)| (name, Some(amount))),
    }
}

fn most(text: &str) -> Result<Most, &'static str> {
    (text != "none").then(|| text.parse().map_err(|_| "write a whole number, or `none`")).transpose()
}

fn weight(text: &str) -> Result<u64, &'static str> {
    let milli = berth_spec::parse_amount(CPU, text)
        .ok()
        .filter(|milli| *milli > 0 && milli / 1000 <= u32::MAX.into());
    milli.ok_or("write a number above 0 with at most three decimals, such as 2 or 0.5")
}

impl Apply {
    pub(super) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let from_file = self.file.as_deref().map(read).transpose()?;
        let mut known = BTreeMap::new();
        for view in client.tenants().collect().await? {
            known.insert(view.name.clone(), tenant::of_view(view).map_err(wrong)?);
        }
        let before = |name: &str| known.get(name).cloned().unwrap_or_else(|| TenantInTree::new(name));
        let limits: Vec<_> =
            self.settings.limit.iter().filter_map(|(name, most)| Some((name.clone(), (*most)?))).collect();
        check_limits(session, client, &limits).await?;
        let tenants = match from_file {
            Some(tenants) => tenants,
            None => vec![self.settings.change(before(self.name.as_deref().unwrap_or_default()))?],
        };
        let is_plain = |tenant: &TenantInTree| tenant.parent.is_empty() && tenant.terms == Terms::default();
        match tenants.as_slice() {
            // This call also works before an upgrade is finalized.
            [only]
                if self.name.is_some()
                    && !self.force
                    && is_plain(only)
                    && is_plain(&before(&only.spec.name)) =>
            {
                client.apply_tenant(tenant::to_proto(&only.spec)).await?;
            }
            all => {
                client.apply_tenants(all.iter().map(tenant::in_tree_to_proto).collect(), self.force).await?
            }
        }
        for doubt in tenants.iter().flat_map(|tenant| doubts(&before(&tenant.spec.name), tenant)) {
            session.output.warn(&doubt);
        }
        let (text, mut all): (String, Vec<Value>) =
            tenants.iter().map(|tenant| report(known.get(&tenant.spec.name), tenant)).unzip();
        let json = || if self.name.is_some() { all.remove(0) } else { json!({ "tenants": all }) };
        session.output.data(|| text, json)
    }
}

impl Settings {
    /// Settings that are not given keep their values.
    fn change(mut self, mut tenant: TenantInTree) -> Result<TenantInTree, Failure> {
        tenant.set_weight_milli(self.weight.unwrap_or(tenant.weight_milli()));
        let TenantInTree { spec, parent, terms } = &mut tenant;
        if self.parent.is_some() || self.no_parent {
            *parent = self.parent.unwrap_or_default();
        }
        if !self.notify.is_empty() || self.no_notify {
            let channels = self.notify.into_iter().map(|channel| Notify { channel, on: Vec::new() });
            spec.notify = notify::from_proto(channels.collect(), "notify").map_err(wrong)?;
        }
        self.limit.extend(self.no_limit.into_iter().map(|name| (name, None)));
        set("limit", &mut spec.limit, &self.limit)?;
        set("guarantee", &mut terms.guarantee, &self.guarantee)?;
        set("borrowing limit", &mut terms.borrowing_limit, &self.borrowing_limit)?;
        set("lending limit", &mut terms.lending_limit, &self.lending_limit)?;
        terms.running_max = self.max_running.unwrap_or(terms.running_max);
        terms.queued_max = self.max_queued.unwrap_or(terms.queued_max);
        terms.submissions_per_second = self.submissions_per_second.unwrap_or(terms.submissions_per_second);
        Ok(tenant)
    }
}

fn set(what: &str, amounts: &mut NamedResources, changes: &[Amount]) -> Result<(), Failure> {
    for (at, (name, amount)) in changes.iter().enumerate() {
        if changes[..at].iter().any(|(earlier, _)| earlier == name) {
            return Err(Failure::usage(format!("the {what} of `{name}` is given twice")));
        }
        if amounts.remove(name).is_none() && amount.is_none() {
            let help = if amounts.is_empty() {
                "it has none".to_owned()
            } else {
                format!("it has: {}", units::limits(&*amounts))
            };
            return Err(Failure::usage(format!("there is no {what} of `{name}` to lift")).help(help));
        }
        amounts.extend(amount.map(|amount| (name.clone(), amount)));
    }
    Ok(())
}

fn read(file: &Path) -> Result<Vec<TenantInTree>, Failure> {
    let name = file.display().to_string();
    let text = std::fs::read(file).map_err(|error| Failure::usage(format!("cannot read {name}: {error}")))?;
    berth_spec::parse_tenants(&text, &name).map_err(Failure::spec)
}

fn wrong(error: convert::Error) -> Failure {
    Failure::usage(error.to_string())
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

/// What a change does not do, although one may expect it.
fn doubts(before: &TenantInTree, after: &TenantInTree) -> Vec<String> {
    let (name, guarantee) = (&after.spec.name, &after.terms.guarantee);
    let mut doubts = Vec::new();
    if !guarantee.is_empty() && *guarantee != before.terms.guarantee {
        doubts.extend(USUAL.iter().filter(|resource| !guarantee.contains_key(**resource)).map(|resource| {
            format!("the guarantee of {name} names no {resource}, so its tasks may wait while others hold the {resource}")
        }));
    }
    if !before.parent.is_empty() && before.parent != after.parent {
        doubts.push(format!(
            "tokens that admins of {} have made for {name} stay valid: see `berth token list`",
            before.parent
        ));
    }
    doubts
}

/// What has become of a tenant, for people and for programs.
fn report(before: Option<&TenantInTree>, after: &TenantInTree) -> (String, Value) {
    let spec = tenant::to_proto(&after.spec);
    let differences = before.unwrap_or(&TenantInTree::new(&spec.name)).differences(after);
    let what = match (before, differences.as_slice()) {
        (None, _) => "added",
        (Some(_), []) => "unchanged",
        (Some(_), _) => "changed",
    };
    let lines: String =
        differences.iter().map(|[name, old, new]| format!("  ~ {name}: {old} -> {new}\n")).collect();
    let (weight, limits) = (berth_spec::milli(after.weight_milli()), units::limits(&spec.limit));
    let text = format!(
        "{}: {what}, weight {weight}, limits: {limits}, tells {}\n{lines}",
        spec.name,
        words::notify(&spec.notify)
    );
    let differences =
        differences.iter().map(|[name, old, new]| json!({ "field": name, "before": old, "after": new }));
    let json = json!({
        "tenant": spec.name,
        "added": before.is_none(),
        "weight": spec.weight,
        "weight_milli": after.weight_milli(),
        "limit": spec.limit,
        "notify": json::notify(&spec.notify),
        "differences": differences.collect::<Vec<Value>>(),
    });
    (text, json)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(texts: &[&str]) -> Settings {
        Settings { limit: texts.iter().map(|text| amount(text).unwrap()).collect(), ..Settings::default() }
    }

    fn acme() -> TenantInTree {
        let (weight, max_running, notify) = (Some(1500), Some(Some(3)), vec!["ops".into()]);
        Settings { weight, max_running, notify, ..limits(&["cpu=4", "memory=1Gi"]) }
            .change(TenantInTree::new("acme"))
            .unwrap()
    }

    #[test]
    fn a_guarantee_without_memory_and_a_move_get_a_warning_once() {
        let mut after = acme();
        after.terms.guarantee.insert(CPU.into(), 1000);
        let found = doubts(&TenantInTree { parent: "top".into(), ..acme() }, &after);
        assert!(found[0].contains("names no memory") && found[1].contains("admins of top"), "{found:?}");
        assert!(doubts(&after, &after).is_empty());
    }

    #[test]
    fn programs_get_the_exact_weight() {
        assert_eq!(report(None, &acme()).1["weight_milli"], 1500);
    }

    #[test]
    fn what_is_not_given_of_a_tenant_stays() {
        let after = Settings { no_notify: true, ..limits(&["gpu=2", "cpu=none"]) }.change(acme()).unwrap();
        assert_eq!(
            acme().differences(&after),
            [["limit of cpu", "4", "none"], ["limit of gpu", "none", "2"], ["notify", "ops", "nobody"]]
        );
    }

    #[test]
    fn a_limit_is_given_once_and_lifted_only_if_it_is_there() {
        assert!(limits(&["gpu=none"]).change(acme()).is_err());
        assert!(limits(&["cpu=1", "cpu=none"]).change(acme()).is_err());
    }
}
