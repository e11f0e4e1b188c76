//! Reads a batch job of Nomad as JSON. Nomad's own program makes that of HCL, and puts the variables in.

mod env;
mod task;

use serde_json::{Map, Value, json};

use self::env::{is_secret, meta_variable};
use self::task::{Scope, task};
use super::draft::{DOWNLOAD, Draft, Lost, NETWORK, NODES, POOL, USER, VOLUMES};
use super::fields::{Reasons, forget, items, rest, take, take_if_equal, text};
use super::job_name::adapt;

/// What the servers of Nomad note about a job.
const STATE: [&str; 8] =
    ["Name", "Status", "Stable", "Version", "SubmitTime", "CreateIndex", "ModifyIndex", "JobModifyIndex"];
const REASONS: &Reasons = &[
    (&["Datacenters", "Region", "Constraints", "Affinities"], NODES),
    (&["NodePool"], POOL),
    (&["Spreads"], "write `spread` in the tasks"),
    (&["Artifacts"], DOWNLOAD),
    (&["User"], USER),
    (&["Volumes", "VolumeMounts", "volumes", "mount"], VOLUMES),
    (&["Networks", "Services", "network_mode", "ports"], NETWORK),
    (&["Namespace"], "a job belongs to a tenant: give --tenant"),
    (
        &["Templates"],
        "only files of plain text come along: use `files` and `env` with the variables of specs",
    ),
    (&["Vault"], "keep the values with `berth secret set`"),
    (&["Payload", "DispatchPayload"], "pass a parameter, and write it to a file with `files`"),
    (&["RestartPolicy", "ReschedulePolicy"], "`retry` has only the attempts and the delay of `restart`"),
    (&["EphemeralDisk"], "space is not reserved; `resources.disk_max` sets a limit"),
    (&["LogConfig"], "the agent decides how long logs stay"),
    (
        &["Periodic"],
        "it is not enabled, or the job is stopped or waits for a dispatch, so the spec has no schedule",
    ),
];

/// When a task runs within its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Before,
    Main,
    After,
}

pub(super) fn read(source: &str) -> Result<Vec<Draft>, String> {
    let mut document: Value =
        serde_json::from_str(source).map_err(|error| format!("it is no JSON: {error}"))?;
    let mut job = take(&mut document, "/Job").unwrap_or(document);
    let name = text(&mut job, "/ID").ok_or("the job has no `ID`")?;
    let mut lost = Vec::new();
    let fields = fields(&mut job, &name, &mut lost);
    lost.extend(rest(&job, "", REASONS));
    Ok(vec![Draft { name, fields, lost }])
}

fn fields(job: &mut Value, name: &str, lost: &mut Vec<Lost>) -> Result<Value, String> {
    if !take_if_equal(job, "/Type", "batch") {
        return Err("its type is not `batch`, and the runs of Berth must end by themselves".to_owned());
    }
    forget(job, &STATE);
    let usual =
        [("/Region", "global"), ("/Namespace", "default"), ("/NodePool", "default"), ("/Datacenters/0", "*")];
    for (pointer, value) in usual {
        take_if_equal(job, pointer, value);
    }
    let mut scope = Scope::of_job(name).within(job);
    let is_idle = take(job, "/Stop") == Some(true) || job["ParameterizedJob"].is_object();
    let schedule = if is_idle { None } else { schedule(job) };
    let params = params(job, &mut scope, lost);
    let has_groups = items(job, "TaskGroups").count() > 1;
    let mut tasks = Vec::new();
    for one in items(job, "TaskGroups") {
        let name = text(one, "/Name").unwrap_or_default();
        let prefix = if has_groups { format!("{name}-") } else { String::new() };
        tasks.extend(group(one, &prefix, &scope, lost)?);
    }
    let priority = take::<u32>(job, "/Priority");
    Ok(json!({ "priority": priority, "schedule": schedule, "params": params, "tasks": tasks }))
}

fn params(job: &mut Value, scope: &mut Scope, lost: &mut Vec<Lost>) -> Map<String, Value> {
    take_if_equal(job, "/ParameterizedJob/Payload", "forbidden");
    let mut params = Map::new();
    for (list, is_optional) in [("MetaRequired", false), ("MetaOptional", true)] {
        for key in take::<Vec<String>>(job, &format!("/ParameterizedJob/{list}")).unwrap_or_default() {
            let default = scope.set_meta(&key, format!("${{params.{}}}", adapt(&key)));
            let default = default
                .filter(|value| is_optional && !value.is_empty() && !is_secret(&meta_variable(&key), value));
            if is_optional && default.is_none() {
                let why =
                    "it is empty or looks like a secret: write a `default`, or give a value to each run";
                lost.push(Lost::new(format!("the default of {key}"), why));
            }
            params.insert(adapt(&key), json!({ "default": default }));
        }
    }
    params
}

fn schedule(job: &mut Value) -> Option<Value> {
    let periodic =
        job.get_mut("Periodic").filter(|periodic| periodic.is_object() && periodic["Enabled"] != false)?;
    forget(periodic, &["Enabled", "SpecType"]);
    let crons = take::<Vec<String>>(periodic, "/Specs").into_iter().flatten().chain(text(periodic, "/Spec"));
    // Of six fields, Nomad takes the last as the year, and a spec takes the first as the second.
    let crons =
        crons.map(|cron| if cron.split_whitespace().count() == 6 { format!("0 {cron}") } else { cron });
    let overlap = if take(periodic, "/ProhibitOverlap") == Some(true) { "skip" } else { "allow_all" };
    Some(
        json!({ "cron": crons.collect::<Vec<_>>(), "timezone": text(periodic, "/TimeZone"), "overlap": overlap }),
    )
}

/// Each task of a group becomes an array, which comes after those of earlier phases.
fn group(group: &mut Value, prefix: &str, scope: &Scope, lost: &mut Vec<Lost>) -> Result<Vec<Value>, String> {
    let (scope, count) = (scope.within(group), take::<u32>(group, "/Count").filter(|count| *count != 1));
    let mut tasks = Vec::new();
    for source in items(group, "Tasks") {
        let name = adapt(&format!("{prefix}{}", source["Name"].as_str().unwrap_or_default()));
        if source["Lifecycle"]["Sidecar"] == true || count == Some(0) {
            let why = match count {
                Some(0) => "its count is 0: raise it, and import the job again",
                _ => "a sidecar never ends: start its program within the main task",
            };
            lost.push(Lost::new(format!("task {name}"), why));
            source.take();
            continue;
        }
        let hooks = [("prestart", Phase::Before), ("poststop", Phase::After)];
        let hook = hooks.into_iter().find(|(hook, _)| take_if_equal(source, "/Lifecycle/Hook", hook));
        tasks.push((hook.map_or(Phase::Main, |(_, phase)| phase), task(source, &name, &scope, lost)?, name));
    }
    if tasks.len() > 1 {
        let names: Vec<&str> = tasks.iter().map(|(_, _, name)| name.as_str()).collect();
        let why = "its tasks are placed one by one, and share nothing but `${run.dir}`";
        lost.push(Lost::new(format!("the group of {}", names.join(", ")), why));
    }
    let ordered = tasks.iter().map(|(phase, task, _)| {
        let mut task = task.clone();
        task["count"] = json!(count);
        task["after"] =
            tasks.iter().filter(|(other, ..)| other < phase).map(|(.., name)| json!(name)).collect();
        task["when"] = json!((*phase == Phase::After).then_some("all_done"));
        task
    });
    Ok(ordered.collect())
}
