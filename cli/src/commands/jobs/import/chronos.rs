//! Converts Chronos jobs: a single job, or the list that the Chronos API returns.

use std::collections::{BTreeMap, BTreeSet};

use jiff::SignedDuration;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use super::draft::{
    DOWNLOAD, Draft, NETWORK, NODES, NOTIFY, UNSET, USER, Unsupported, VOLUMES, literal, variables,
};
use super::fields::{Reasons, discard, leftovers, take, take_if_equal, text, translate};
use super::job_name::sanitize;
use super::shell::Script;

const STATISTICS: [&str; 5] =
    ["successCount", "errorCount", "lastSuccess", "lastError", "errorsSinceLastSuccess"];
const SOFT_ERROR: &str =
    "its failures also start downstream jobs; set `after: { jobs: [NAME], on: ended }` in those";
const REASONS: &Reasons = &Reasons {
    blocking: &[
        (&["owner"], NOTIFY),
        (&["uris", "fetch"], DOWNLOAD),
        (&["runAsUser"], USER),
        (&["volumes"], VOLUMES),
        (&["network"], NETWORK),
        (&["constraints"], NODES),
        (&["epsilon"], "set `schedule.catch_up` with a `window`"),
        (&["softError"], SOFT_ERROR),
        (&["schedule"], "Chronos ignores it if the job has `parents`; keep only one of them"),
        (
            &["arguments"],
            "whether Chronos appends them to a shell command depends on its version; add them if it does",
        ),
    ],
    notes: &[
        (&["description", "ownerName"], "add it as a comment"),
        (&["disk"], "disk space is not reserved; set a limit with `resources.disk_max`"),
    ],
};

/// Converts the Chronos jobs in `source`. `prefix` is prepended to the names of upstream jobs.
pub(super) fn read(source: &str, prefix: &str) -> Result<Vec<Draft>, String> {
    let jobs = match serde_json::from_str(source).map_err(|error| format!("invalid JSON: {error}"))? {
        Value::Array(jobs) => jobs,
        job => vec![job],
    };
    // If several jobs map to the same name, the first one wins.
    let names = jobs.iter().rev().filter_map(|job| job["name"].as_str());
    let owners = names.map(|name| (sanitize(name), name.to_owned())).collect();
    let soft = jobs.iter().filter(|job| boolean(&job["softError"]) == Some(true));
    let soft: BTreeSet<String> = soft.filter_map(|job| job["name"].as_str().map(str::to_owned)).collect();
    let draft = |mut job: Value| {
        let name = text(&mut job, "/name").ok_or("a job has no `name`")?;
        let mut unsupported = implicit_features(&job);
        let soft_parents = parents(&job).filter(|parent| soft.contains(*parent));
        unsupported
            .extend(soft_parents.map(|parent| Unsupported::new(format!("the parent {parent}"), SOFT_ERROR)));
        let fields =
            check_parents(&job, &owners).and_then(|()| fields(&mut job, &name, prefix, &mut unsupported));
        unsupported.extend(leftovers(&job, "", REASONS));
        Ok(Draft { source: name.clone(), name, fields, unsupported })
    };
    jobs.into_iter().map(draft).collect()
}

fn parents(job: &Value) -> impl Iterator<Item = &str> {
    job["parents"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Rejects a job if one of its parents converts to the same name as another job, because it would then depend
/// on the wrong job.
fn check_parents(job: &Value, owners: &BTreeMap<String, String>) -> Result<(), String> {
    for parent in parents(job) {
        if let Some(other) = owners.get(&sanitize(parent)).filter(|owner| *owner != parent) {
            return Err(format!(
                "its parent `{parent}` maps to the same name as `{other}`; rename one of them"
            ));
        }
    }
    Ok(())
}

/// Reports the environment variables, network and download that Chronos provides implicitly.
fn implicit_features(job: &Value) -> Vec<Unsupported> {
    let words = job["arguments"].as_array().into_iter().flatten().chain([&job["command"]]);
    let line = words.filter_map(Value::as_str).collect::<Vec<_>>().join(" ");
    let unset =
        ["CHRONOS_", "MESOS_", "mesos_task_id"].into_iter().flat_map(|prefix| variables(&line, prefix));
    let unset = unset.chain(variables(&line, "HOST").take("HOST"));
    let has_host_network = job["container"].is_object() && job["container"]["network"].is_null();
    let network = has_host_network.then(|| Unsupported::new("host network", NETWORK));
    let mut found: Vec<_> = unset.map(|name| Unsupported::new(name, UNSET)).chain(network).collect();
    let command = job["command"].as_str().unwrap_or_default();
    if ["http://", "https://", "ftp://", "ftps://"].iter().any(|scheme| command.starts_with(scheme)) {
        found.push(Unsupported::new("the URL in `command`", DOWNLOAD));
    }
    // A command inherits the Mesos agent's variables. In a container, it has those of its image instead.
    if !job["container"].is_object() {
        let env = job["environmentVariables"].as_array().into_iter().flatten();
        let env: BTreeSet<&str> = env.filter_map(|pair| pair["name"].as_str()).collect();
        found.extend(Script::scan(command).unset_variables(|name| env.contains(name)));
    }
    found
}

fn fields(
    job: &mut Value,
    name: &str,
    prefix: &str,
    unsupported: &mut Vec<Unsupported>,
) -> Result<Value, String> {
    discard(job, &STATISTICS);
    let priority = (flag(job, "/highPriority") == Some(true)).then_some(75);
    let mut fields = json!({ "priority": priority, "tasks": [task(job, name)?] });
    let is_concurrent = flag(job, "/concurrent") == Some(true);
    if flag(job, "/disabled") == Some(true) {
        discard(job, &["schedule", "scheduleTimeZone", "epsilon", "parents"]);
        unsupported.push(Unsupported::note("disabled", "the job is disabled, so its spec has no triggers"));
    } else if parents(job).next().is_some() {
        discard(job, &["epsilon"]);
        let parents =
            translate(job, "parents", |parent| Some(format!("{prefix}{}", sanitize(parent.as_str()?))));
        fields["after"] = json!({ "jobs": parents, "join": "latest" });
        // A scheduled job has this limit by default.
        fields["concurrency"] = json!((!is_concurrent).then_some(1));
    } else if let Some(iso) = text(job, "/schedule") {
        fields["schedule"] = schedule(job, iso, unsupported);
        fields["concurrency"] = json!(is_concurrent.then_some("unlimited"));
    } else {
        unsupported
            .push(Unsupported::note("no schedule", "Chronos runs such a job once; use `berth job run`"));
    }
    Ok(fields)
}

fn schedule(job: &mut Value, mut iso: String, unsupported: &mut Vec<Unsupported>) -> Value {
    let timezone = text(job, "/scheduleTimeZone");
    if let [repeats, start, period] = iso.split('/').collect::<Vec<_>>()[..] {
        if start.is_empty() && repeats != "R" {
            let reason =
                "it counts from the import, so repetitions before the job is applied are lost; set a start";
            unsupported.push(Unsupported::new("the schedule's empty start time", reason));
        }
        let start = match start.split_once('T') {
            // In Chronos, the time zone overrides the start time's UTC offset.
            Some((day, time)) if timezone.is_some() => {
                format!("{day}T{}", time.split(['Z', '+', '-']).next().unwrap_or_default())
            }
            None if start.is_empty() => {
                let zone = timezone.as_deref().and_then(|name| berth_calendar::time_zone(name).ok());
                jiff::Timestamp::now().to_zoned(zone.unwrap_or(TimeZone::UTC)).strftime("%FT%T").to_string()
            }
            _ => start.to_owned(),
        };
        iso = format!("{repeats}/{start}/{period}");
    }
    let epsilon = job["epsilon"].as_str().and_then(|text| text.parse::<SignedDuration>().ok());
    let catch_up = match epsilon.inspect(|_| discard(job, &["epsilon"])).map(|epsilon| epsilon.as_secs()) {
        Some(seconds @ 1..) => json!({ "policy": "latest", "window": format!("{seconds}s") }),
        _ => json!("skip"),
    };
    json!({ "iso": iso, "timezone": timezone, "catch_up": catch_up })
}

/// Converts a Chronos job to a task, using the Chronos defaults for omitted fields.
fn task(job: &mut Value, name: &str) -> Result<Value, String> {
    let variable = |pair: &Value| Some((pair["name"].as_str()?.to_owned(), literal(pair["value"].as_str()?)));
    let cores = amount(job, "/cpus").unwrap_or(0.1);
    let mebibytes = amount(job, "/mem").unwrap_or(128.0);
    let mut task = json!({
        "name": sanitize(name),
        "resources": { "cpu": format!("{:.0}m", cores * 1000.0), "memory": format!("{mebibytes:.0}Mi") },
        // If a variable is listed twice, Chronos uses the first value.
        "env": BTreeMap::from_iter(translate(job, "environmentVariables", variable).into_iter().rev()),
        "constraints": Some(translate(job, "constraints", constraint)).filter(|all| !all.is_empty()),
        "retry": {
            "max_attempts": take(job, "/retries").unwrap_or(2u32).saturating_add(1),
            "backoff": { "initial": "1m", "factor": 1 },
        },
    });
    let mut words: Vec<String> = text(job, "/command").iter().map(|command| literal(command)).collect();
    let has_program = !words.is_empty();
    let has_shell = flag(job, "/shell").unwrap_or(true) && has_program;
    if has_shell {
        words.splice(..0, ["/bin/sh", "-c"].map(str::to_owned));
    } else {
        words.extend(translate(job, "arguments", |word| word.as_str().map(literal)));
    }
    match text(job, "/container/image") {
        Some(image) => {
            take_if_equal(job, "/container/type", "docker");
            take_if_equal(job, "/container/network", "bridge");
            let entrypoint = has_shell.then(|| [words.remove(0)]);
            let command = (!words.is_empty()).then_some(words);
            task["container"] = json!({ "image": image, "entrypoint": entrypoint, "command": command });
        }
        None if has_program => task["exec"] = json!({ "command": words }),
        None => return Err("the job has neither a `command` nor a `container`".to_owned()),
    }
    Ok(task)
}

/// Removes and returns the positive number at `pointer`. Like Chronos, accepts numbers in quotes.
fn amount(job: &mut Value, pointer: &str) -> Option<f64> {
    let slot = job.pointer_mut(pointer)?;
    let amount = slot.as_f64().or_else(|| slot.as_str()?.parse().ok())?;
    slot.take();
    (amount > 0.0).then_some(amount)
}

/// Removes and returns the boolean at `pointer`.
fn flag(job: &mut Value, pointer: &str) -> Option<bool> {
    let slot = job.pointer_mut(pointer)?;
    boolean(slot).inspect(|_| *slot = Value::Null)
}

/// Like Chronos, accepts booleans in quotes.
fn boolean(value: &Value) -> Option<bool> {
    value.as_bool().or_else(|| value.as_str()?.to_lowercase().parse().ok())
}

fn constraint(parts: &Value) -> Option<String> {
    let attribute = if parts[0] == "hostname" { "name" } else { parts[0].as_str()? };
    (parts[1] == "EQUALS").then_some(format!("{attribute} == {}", parts[2].as_str()?))
}
