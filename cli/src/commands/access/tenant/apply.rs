//! `berth tenant apply`: creates tenants or changes their settings.
//!
//! The request carries an *update mask*, which lists the fields that the server should write. With flags, it
//! names only what was given, such as `weight` or `limit.cpu`, so concurrent changes to other settings
//! survive. With `--file` it is `*`, which replaces all settings. The tenants are read first, to check the
//! flags against them and to print what has changed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use berth_client::Client;
use berth_client::api::{Notify, TenantSpec};
use berth_proto::convert::{self, notify, tenant};
use berth_types::command::TenantInTree;
use berth_types::resources::{CPU, MEMORY, NamedResources};
use clap::Args;
use serde_json::{Value, json};

use crate::args::mask;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::{labels, units};
use crate::session::{Session, rights};

/// Resources that every node has.
const STANDARD_RESOURCES: [&str; 2] = [CPU, MEMORY];

/// A resource name and amount; `None` unsets the amount.
type Amount = (String, Option<u64>);

/// A limit on tasks or submissions; `None` means unlimited.
type CountLimit = Option<u32>;

#[derive(Debug, Args)]
pub(crate) struct Apply {
    #[arg(required_unless_present = "file")]
    name: Option<String>,
    /// Apply all tenants in this file atomically; omitted settings are reset to their defaults
    #[arg(short, long, conflicts_with_all = ["name", "Settings"])]
    file: Option<PathBuf>,
    /// Allow limits below current usage and, for operators, guarantees above cluster capacity; running tasks are not stopped
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, Default, Args)]
struct Settings {
    /// Parent tenant [default: `shop` for a name such as `shop--acme`]
    #[arg(long, value_name = "TENANT")]
    parent: Option<String>,
    /// Move the tenant to the root of the tree
    #[arg(long, conflicts_with = "parent")]
    no_parent: bool,
    /// Fair-share weight relative to sibling tenants (e.g. 2 or 0.5)
    #[arg(long, value_parser = parse_weight)]
    weight: Option<u64>,
    /// Resources guaranteed to the tenant; when it needs them, other tenants' tasks that borrowed them are
    /// preempted and requeued
    #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',', value_parser = parse_amount)]
    guarantee: Vec<Amount>,
    /// Maximum resources in use at any time
    #[arg(long, value_name = "NAME=AMOUNT", value_delimiter = ',', value_parser = parse_amount)]
    limit: Vec<Amount>,
    /// Remove a limit (same as --limit NAME=none)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    no_limit: Vec<String>,
    /// Maximum number of concurrently running tasks
    #[arg(long, value_name = "N|none", value_parser = parse_count_limit)]
    max_running: Option<CountLimit>,
    /// Maximum number of queued tasks; submissions that would exceed it are rejected
    #[arg(long, value_name = "N|none", value_parser = parse_count_limit)]
    max_queued: Option<CountLimit>,
    /// Rate limit for submissions and all other writes
    #[arg(long, value_name = "N|none", value_parser = parse_count_limit)]
    submissions_per_second: Option<CountLimit>,
    /// Count what tasks request toward the memory limit, instead of their `memory_max` (operators only)
    #[arg(long, value_name = "BOOL")]
    memory_overcommit: Option<bool>,
    /// Default notification channels for failed jobs whose spec names none (repeatable or comma-separated)
    #[arg(long, value_name = "CHANNEL", value_delimiter = ',')]
    notify: Vec<String>,
    /// Remove the default notification channels
    #[arg(long, conflicts_with = "notify")]
    no_notify: bool,
}

fn parse_amount(text: &str) -> Result<Amount, String> {
    match text.strip_suffix("=none") {
        Some(name) => Ok((name.to_owned(), None)),
        None => units::parse_amount(text).map(|(name, amount)| (name, Some(amount))),
    }
}

fn parse_count_limit(text: &str) -> Result<CountLimit, &'static str> {
    if text == "none" {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|_| "expected an integer or `none`")
}

fn parse_weight(text: &str) -> Result<u64, &'static str> {
    // A weight has the syntax and the precision of an amount of CPU.
    match berth_spec::parse_amount(CPU, text) {
        Ok(milli) if milli > 0 && milli / 1000 <= u64::from(u32::MAX) => Ok(milli),
        Ok(_) | Err(_) => {
            Err("expected a positive number with at most three decimal places, such as 2 or 0.5")
        }
    }
}

impl Apply {
    pub(super) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let from_file = self.file.as_deref().map(read_tenants).transpose()?;
        let mut existing = BTreeMap::new();
        for view in client.tenants().collect().await? {
            existing.insert(view.name.clone(), tenant::from_view(view).map_err(usage_error)?);
        }
        let before = |name: &str| existing.get(name).cloned().unwrap_or_else(|| TenantInTree::new(name));

        let limits: Vec<_> =
            self.settings.limit.iter().filter_map(|(name, limit)| Some((name.clone(), (*limit)?))).collect();
        check_limits(session, client, &limits).await?;

        let paths = if from_file.is_some() { vec!["*".to_owned()] } else { self.settings.paths() };
        let tenants = match from_file {
            Some(tenants) => tenants,
            None => vec![self.settings.change(before(self.name.as_deref().unwrap_or_default()))?],
        };
        let specs = tenants.iter().map(|tenant| to_update(tenant, &paths)).collect();
        let stranded = client.apply_tenants(specs, &paths, self.force).await?;

        let of_settings = tenants.iter().flat_map(|tenant| warnings(&before(&tenant.spec.name), tenant));
        for warning in of_settings.chain(stranded.iter().map(|warning| berth_spec::escape(warning))) {
            session.output.warn(&warning);
        }

        let (text, mut all): (String, Vec<Value>) =
            tenants.iter().map(|tenant| report(existing.get(&tenant.spec.name), tenant)).unzip();
        let json = || if self.name.is_some() { all.remove(0) } else { json!({ "tenants": all }) };
        session.output.data(|| text, json)
    }
}

/// Returns the message that changes only `paths` of a tenant.
fn to_update(tenant: &TenantInTree, paths: &[String]) -> TenantSpec {
    // With an empty mask, the server writes every field that is set. Send only the name, so that the settings
    // that were just read are not written back.
    if paths.is_empty() {
        return TenantSpec { name: tenant.spec.name.clone(), ..TenantSpec::default() };
    }

    tenant::to_proto(tenant)
}

impl Settings {
    /// Returns the paths of the update mask for the given flags.
    fn paths(&self) -> Vec<String> {
        let mut paths = mask::paths([
            ("parent", self.parent.is_some() || self.no_parent),
            ("weight", self.weight.is_some()),
            ("max_running", self.max_running.is_some()),
            ("max_queued", self.max_queued.is_some()),
            ("submissions_per_second", self.submissions_per_second.is_some()),
            ("memory_overcommit", self.memory_overcommit.is_some()),
            ("notify", !self.notify.is_empty() || self.no_notify),
        ]);

        for (field, amounts) in [("limit", &self.limit), ("guarantee", &self.guarantee)] {
            paths.extend(amounts.iter().map(|(resource, _)| format!("{field}.{resource}")));
        }
        paths.extend(self.no_limit.iter().map(|resource| format!("limit.{resource}")));
        paths
    }

    /// Applies the given flags to `tenant`, leaving its other settings unchanged.
    fn change(mut self, mut tenant: TenantInTree) -> Result<TenantInTree, Failure> {
        tenant.set_weight_milli(self.weight.unwrap_or(tenant.weight_milli()));
        let TenantInTree { spec, parent, policy } = &mut tenant;
        if self.parent.is_some() || self.no_parent {
            *parent = self.parent.unwrap_or_default();
        }

        if !self.notify.is_empty() || self.no_notify {
            let channels = self.notify.into_iter().map(|channel| Notify { channel, ..Notify::default() });
            spec.notify = notify::from_proto(channels.collect()).map_err(usage_error)?;
        }

        self.limit.extend(self.no_limit.into_iter().map(|name| (name, None)));
        set("limit", &mut spec.limit, &self.limit)?;
        set("guarantee", &mut policy.guarantee, &self.guarantee)?;

        policy.running_max = self.max_running.unwrap_or(policy.running_max);
        policy.queued_max = self.max_queued.unwrap_or(policy.queued_max);
        policy.submissions_per_second = self.submissions_per_second.unwrap_or(policy.submissions_per_second);
        policy.memory_overcommit = self.memory_overcommit.unwrap_or(policy.memory_overcommit);
        Ok(tenant)
    }
}

/// Sets or removes the amounts of resources. `setting` names the map in error messages.
fn set(setting: &str, amounts: &mut NamedResources, changes: &[Amount]) -> Result<(), Failure> {
    for (at, (name, amount)) in changes.iter().enumerate() {
        if changes[..at].iter().any(|(earlier, _)| earlier == name) {
            return Err(Failure::usage(format!("the {setting} for `{name}` is specified twice")));
        }

        if let Some(amount) = amount {
            amounts.insert(name.clone(), *amount);
        } else if amounts.remove(name).is_none() {
            let help = if amounts.is_empty() {
                "none is set".to_owned()
            } else {
                format!("currently set: {}", units::limits(&*amounts))
            };
            let message = format!("cannot remove the {setting} for `{name}`: it is not set");
            return Err(Failure::usage(message).help(help));
        }
    }
    Ok(())
}

fn read_tenants(file: &Path) -> Result<Vec<TenantInTree>, Failure> {
    let name = file.display().to_string();
    let text = std::fs::File::open(file)
        .and_then(|opened| berth_text::read_bytes(opened, berth_text::BYTES_MAX))
        .map_err(|error| Failure::usage(format!("cannot read {name}: {error}")))?;
    berth_spec::parse_tenants(&text, &name).map_err(Failure::spec)
}

fn usage_error(error: convert::Error) -> Failure {
    Failure::usage(error.to_string())
}

/// Warns about limits that have no effect, because no node has the resource or the limit exceeds the
/// cluster's capacity. These are usually typos.
async fn check_limits(session: &Session, client: &Client, limits: &[(String, u64)]) -> Result<(), Failure> {
    // A tenant's admin cannot see the nodes. The server still rejects unknown resources.
    if limits.is_empty() || !rights::can_view_cluster(client).await {
        return Ok(());
    }

    let mut all: BTreeMap<String, u64> = STANDARD_RESOURCES.map(|name| (name.to_owned(), 0)).into();
    let nodes = client.nodes().collect().await?;
    for (name, amount) in nodes.into_iter().filter_map(|node| node.facts).flat_map(|facts| facts.capacity) {
        let sum = all.entry(name).or_default();
        *sum = sum.saturating_add(amount);
    }

    for (name, limit) in limits {
        match all.get(name) {
            Some(&sum) if sum > 0 && *limit > sum => session.output.warn(&format!(
                "the cluster's capacity is {} {name}, so a limit of {} currently has no effect",
                units::amount(name, sum),
                units::exact(name, *limit)
            )),
            Some(_) => {}
            None => {
                // Skip the suggestion for short names, so that `gpu` is not taken as a typo for `cpu`.
                if name.len() > 3
                    && let Some(suggestion) = berth_spec::nearest(name, all.keys().map(String::as_str))
                {
                    return Err(Failure::usage(format!("unknown resource `{name}`"))
                        .help(format!("did you mean `{suggestion}`?")));
                }
                session.output.warn(&format!("no node has `{name}`, so this limit currently has no effect"));
            }
        }
    }
    Ok(())
}

/// Returns warnings for cases where the change does less or more than a user might expect.
fn warnings(before: &TenantInTree, after: &TenantInTree) -> Vec<String> {
    let name = &after.spec.name;
    let guarantee = &after.policy.guarantee;
    let mut warnings = Vec::new();
    if !guarantee.is_empty() && *guarantee != before.policy.guarantee {
        for resource in STANDARD_RESOURCES {
            if !guarantee.contains_key(resource) {
                warnings.push(format!(
                    "tenant {name} has no {resource} guarantee, so its tasks may wait while other tenants use \
                     the {resource}"
                ));
            }
        }
    }

    if !before.parent.is_empty() && before.parent != after.parent {
        warnings.push(format!(
            "the move revokes the tokens that users of {} have created in {name} and below; create new ones there",
            before.parent
        ));
    }
    warnings
}

/// Describes the change to a tenant, as text and as JSON.
fn report(before: Option<&TenantInTree>, after: &TenantInTree) -> (String, Value) {
    let spec = tenant::to_proto(after);
    let differences = before.unwrap_or(&TenantInTree::new(&spec.name)).diff(after);
    let outcome = match (before, differences.as_slice()) {
        (None, _) => "added",
        (Some(_), []) => "unchanged",
        (Some(_), _) => "changed",
    };

    let lines: String =
        differences.iter().map(|[name, old, new]| format!("  ~ {name}: {old} -> {new}\n")).collect();
    let weight = berth_spec::milli(after.weight_milli());
    let limits = units::limits(&spec.limit);
    let text = format!(
        "{}: {outcome}, weight {weight}, limits: {limits}, notify: {}\n{lines}",
        spec.name,
        labels::notify(&spec.notify)
    );

    let differences =
        differences.iter().map(|[name, old, new]| json!({ "field": name, "before": old, "after": new }));
    let json = json!({
        "tenant": spec.name,
        "added": before.is_none(),
        "weight": json::render(&spec)["weight"],
        "limit": spec.limit,
        "notify": json::render_all(&spec.notify),
        "differences": differences.collect::<Vec<Value>>(),
    });
    (text, json)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(texts: &[&str]) -> Settings {
        Settings {
            limit: texts.iter().map(|text| parse_amount(text).unwrap()).collect(),
            ..Settings::default()
        }
    }

    fn acme() -> TenantInTree {
        let weight = Some(1500);
        let max_running = Some(Some(3));
        let notify = vec!["ops".into()];
        Settings { weight, max_running, notify, ..limits(&["cpu=4", "memory=1Gi"]) }
            .change(TenantInTree::new("acme"))
            .unwrap()
    }

    #[test]
    fn warns_once_about_guarantee_without_memory_and_reparenting() {
        let mut after = acme();
        after.policy.guarantee.insert(CPU.into(), 1000);
        let found = warnings(&TenantInTree { parent: "top".into(), ..acme() }, &after);
        assert!(
            found[0].contains("has no memory guarantee") && found[1].contains("users of top"),
            "{found:?}"
        );
        assert!(warnings(&after, &after).is_empty());
    }

    #[test]
    fn json_has_exact_weight() {
        assert_eq!(report(None, &acme()).1["weight"], 1.5);
    }

    #[test]
    fn update_keeps_a_concurrent_change_of_other_settings() {
        let cases: [fn() -> Settings; 4] = [
            Settings::default,
            || limits(&["gpu=2", "cpu=none"]),
            || Settings {
                no_notify: true,
                no_limit: vec![CPU.into()],
                max_running: Some(None),
                ..Settings::default()
            },
            || Settings {
                parent: Some("top".into()),
                weight: Some(2500),
                guarantee: vec![(CPU.into(), Some(2000))],
                max_queued: Some(Some(7)),
                submissions_per_second: Some(Some(9)),
                memory_overcommit: Some(true),
                ..Settings::default()
            },
        ];
        let stored = || limits(&["memory=2Gi"]).change(acme()).unwrap();

        for settings in cases {
            let paths = settings().paths();
            let sent = to_update(&settings().change(acme()).unwrap(), &paths);
            let received = tenant::all_from_proto(vec![sent], Some(berth_client::FieldMask { paths }));
            let (update, mask) = received.unwrap().remove(0);

            assert_eq!(stored().with_update(&update, &mask), settings().change(stored()).unwrap());
        }
    }

    #[test]
    fn omitted_settings_are_unchanged() {
        let after = Settings { no_notify: true, ..limits(&["gpu=2", "cpu=none"]) }.change(acme()).unwrap();
        assert_eq!(
            acme().diff(&after),
            [["limit of cpu", "4", "none"], ["limit of gpu", "none", "2"], ["notify", "ops", "none"]]
        );
    }

    #[test]
    fn rejects_duplicate_limit_and_removal_of_unset_limit() {
        assert!(limits(&["gpu=none"]).change(acme()).is_err());
        assert!(limits(&["cpu=1", "cpu=none"]).change(acme()).is_err());
    }
}
