//! Converts a Nomad batch job in JSON form. The Nomad CLI produces that from HCL, with variables already
//! substituted.

mod env;
mod task;

use serde_json::{Map, Value, json};

use self::env::{is_secret, meta_variable};
use self::task::{Scope, task};
use super::draft::{DOWNLOAD, Draft, NETWORK, NODES, POOL, USER, Unsupported, VOLUMES};
use super::fields::{Reasons, discard, items, leftovers, take, take_if_equal, text};
use super::job_name::sanitize;

/// Descriptive fields, and the status fields that Nomad servers add to a job.
#[rustfmt::skip]
const STATE: [&str; 11] = [
    "Status", "StatusDescription", "Stable", "Version", "VersionTag", "SubmitTime", "CreateIndex", "ModifyIndex",
    "JobModifyIndex", "NomadTokenID", "UI",
];
const REASONS: &Reasons = &Reasons {
    blocking: &[
        (&["Datacenters", "Region", "Constraints"], NODES),
        (&["NodePool"], POOL),
        (&["Artifacts"], DOWNLOAD),
        (&["User"], USER),
        (&["Volumes", "VolumeMounts", "volumes", "mount", "Sticky"], VOLUMES),
        (&["Networks", "Services", "network_mode", "ports"], NETWORK),
        (
            &["Templates"],
            "only plain-text templates are converted; use `files` and `env` with spec variables",
        ),
        (&["Vault"], "store the values with `berth secret set`"),
        (&["Payload", "DispatchPayload"], "pass a parameter, and write it to a file with `files`"),
        (
            &["RestartPolicy", "ReschedulePolicy", "Reschedule"],
            "only the numbers of attempts and the delay of `restart` are converted; check `retry`",
        ),
    ],
    notes: &[
        (&["Affinities"], "placement preferences are not converted; use `constraints` to require such nodes"),
        (&["Spreads"], "placement preferences are not converted; set `spread` on the tasks"),
        (&["Namespace"], "jobs belong to a tenant; pass --tenant"),
        (&["SizeMB"], "disk space is not reserved; set a limit with `resources.disk_max`"),
        (&["MaxFiles", "MaxFileSizeMB"], "log retention is configured on the agent"),
    ],
};

/// A task's lifecycle phase within its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Prestart,
    Main,
    Poststop,
}

pub(super) fn read(source: &str) -> Result<Vec<Draft>, String> {
    let mut document: Value =
        serde_json::from_str(source).map_err(|error| format!("invalid JSON: {error}"))?;
    let mut job = take(&mut document, "/Job").unwrap_or(document);
    let name = text(&mut job, "/ID").ok_or("the job has no `ID`")?;
    let mut unsupported = Vec::new();
    let fields = fields(&mut job, &name, &mut unsupported);
    unsupported.extend(leftovers(&job, "", REASONS));
    Ok(vec![Draft { source: name.clone(), name, fields, unsupported }])
}

fn fields(job: &mut Value, name: &str, unsupported: &mut Vec<Unsupported>) -> Result<Value, String> {
    if !take_if_equal(job, "/Type", "batch") {
        return Err("the job type is not `batch`; write a spec with `kind: Service` by hand".to_owned());
    }
    discard(job, &STATE);
    let defaults =
        [("/Region", "global"), ("/Namespace", "default"), ("/NodePool", "default"), ("/Datacenters/0", "*")];
    for (pointer, value) in defaults {
        take_if_equal(job, pointer, value);
    }
    let name = text(job, "/Name").unwrap_or_else(|| name.to_owned());
    let mut scope = Scope::for_job(&name).nested(job, unsupported);
    let (schedule, concurrency) = schedule(job, unsupported).unzip();
    let params = params(job, &mut scope, unsupported);
    let has_groups = items(job, "TaskGroups").count() > 1;
    let mut tasks = Vec::new();
    for task_group in items(job, "TaskGroups") {
        let name = text(task_group, "/Name").unwrap_or_default();
        let prefix = if has_groups { format!("{name}-") } else { String::new() };
        tasks.extend(group(task_group, &prefix, &scope, unsupported)?);
    }
    let priority = take::<u32>(job, "/Priority");
    Ok(
        json!({ "priority": priority, "schedule": schedule, "concurrency": concurrency, "params": params, "tasks": tasks }),
    )
}

fn params(job: &mut Value, scope: &mut Scope, unsupported: &mut Vec<Unsupported>) -> Map<String, Value> {
    // An optional payload matters only to tasks with a `DispatchPayload`, which is reported.
    for setting in ["forbidden", "optional"] {
        take_if_equal(job, "/ParameterizedJob/Payload", setting);
    }
    let mut params = Map::new();
    for (list, is_optional) in [("MetaRequired", false), ("MetaOptional", true)] {
        for key in take::<Vec<String>>(job, &format!("/ParameterizedJob/{list}")).unwrap_or_default() {
            let default = scope.set_meta(&key, format!("${{params.{}}}", sanitize(&key)));
            let default = default
                .filter(|value| is_optional && !value.is_empty() && !is_secret(&meta_variable(&key), value));
            if is_optional && default.is_none() {
                let reason =
                    "the value is empty or looks like a secret; set a `default`, or pass a value to each run";
                unsupported.push(Unsupported::new(format!("the default value of {key}"), reason));
            }
            if params.insert(sanitize(&key), json!({ "default": default })).is_some() {
                let reason = "another parameter maps to the same name; rename one of them";
                unsupported.push(Unsupported::new(format!("the parameter {key}"), reason));
            }
        }
    }
    params
}

/// Returns the values of `schedule` and `concurrency`.
fn schedule(job: &mut Value, unsupported: &mut Vec<Unsupported>) -> Option<(Value, Option<&'static str>)> {
    let is_disabled = take(job, "/Stop") == Some(true) || job["Periodic"]["Enabled"] == false;
    let is_parameterized = job["ParameterizedJob"].is_object();
    let periodic = job.get_mut("Periodic").filter(|periodic| periodic.is_object())?;
    if is_disabled || is_parameterized {
        periodic.take();
        unsupported.push(if is_disabled {
            Unsupported::note("Periodic", "the job is disabled or stopped, so its spec has no schedule")
        } else {
            Unsupported::new(
                "Periodic",
                "each dispatch starts its own schedule; create a scheduled job for each",
            )
        });
        return None;
    }
    discard(periodic, &["Enabled", "SpecType"]);
    let crons = take::<Vec<String>>(periodic, "/Specs").into_iter().flatten().chain(text(periodic, "/Spec"));
    // With six fields, Nomad reads the last as the year, whereas a spec reads the first as seconds.
    let crons =
        crons.map(|cron| if cron.split_whitespace().count() == 6 { format!("0 {cron}") } else { cron });
    let concurrency = (take(periodic, "/ProhibitOverlap") != Some(true)).then_some("unlimited");
    let timezone = text(periodic, "/TimeZone");
    // Nomad skips a time that a DST transition skips, and runs a repeated time twice.
    let dst = timezone.as_ref().filter(|zone| *zone != "UTC").map(|_| "literal");
    Some((json!({ "cron": crons.collect::<Vec<_>>(), "timezone": timezone, "dst": dst }), concurrency))
}

/// Converts each task of a group to a task array that depends on the tasks of earlier phases.
fn group(
    group: &mut Value,
    prefix: &str,
    scope: &Scope,
    unsupported: &mut Vec<Unsupported>,
) -> Result<Vec<Value>, String> {
    let scope = scope.nested(group, unsupported);
    let count = take::<u32>(group, "/Count").filter(|count| *count != 1);
    let mut tasks = Vec::new();
    for source in items(group, "Tasks") {
        let name = sanitize(&format!("{prefix}{}", source["Name"].as_str().unwrap_or_default()));
        if source["Lifecycle"]["Sidecar"] == true || count == Some(0) {
            let reason = match count {
                Some(0) => "its count is 0; increase it and import the job again",
                _ => "sidecars never finish; start the program from the main task",
            };
            unsupported.push(Unsupported::new(format!("task {name}"), reason));
            source.take();
            continue;
        }
        let hooks = [("prestart", Phase::Prestart), ("poststop", Phase::Poststop)];
        let hook = hooks.into_iter().find(|(hook, _)| take_if_equal(source, "/Lifecycle/Hook", hook));
        tasks.push((
            hook.map_or(Phase::Main, |(_, phase)| phase),
            task(source, &name, &scope, unsupported)?,
            name,
        ));
    }
    if tasks.len() > 1 {
        let names: Vec<&str> = tasks.iter().map(|(_, _, name)| name.as_str()).collect();
        let reason = "the tasks are placed independently and share only `${run.dir}`";
        unsupported.push(Unsupported::new(format!("the task group containing {}", names.join(", ")), reason));
    }
    let ordered = tasks.iter().map(|(phase, task, _)| {
        let mut task = task.clone();
        task["count"] = json!(count);
        task["after"] =
            tasks.iter().filter(|(other, ..)| other < phase).map(|(.., name)| json!(name)).collect();
        task["trigger_rule"] = json!((*phase == Phase::Poststop).then_some("all_done"));
        task
    });
    Ok(ordered.collect())
}
