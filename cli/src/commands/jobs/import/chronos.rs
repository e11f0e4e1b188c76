//! Converts Chronos jobs: a single job, or the list that the Chronos API returns.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::draft::{DOWNLOAD, Draft, NETWORK, NODES, NOTIFY, USER, Unsupported, VOLUMES, literal, variables};
use super::fields::{Reasons, discard, leftovers, take, take_if_equal, text, translate};
use super::job_name::sanitize;

const STATISTICS: [&str; 5] =
    ["successCount", "errorCount", "lastSuccess", "lastError", "errorsSinceLastSuccess"];
const REASONS: &Reasons = &[
    (&["owner", "ownerName"], NOTIFY),
    (&["uris", "fetch"], DOWNLOAD),
    (&["runAsUser"], USER),
    (&["volumes"], VOLUMES),
    (&["network"], NETWORK),
    (&["constraints"], NODES),
    (&["description"], "add it as a comment"),
    (&["disk"], "disk space is not reserved; set a limit with `resources.disk_max`"),
    (&["epsilon"], "in a schedule, set `catch_up: { policy: skip, window: DURATION }`"),
    (&["softError"], "set `after: { jobs: [NAME], on: ended }` in the downstream jobs"),
    (&["schedule", "scheduleTimeZone", "parents"], "the job is disabled, so its spec has no triggers"),
];

/// Converts the Chronos jobs in `source`. `prefix` is prepended to the names of upstream jobs.
pub(super) fn read(source: &str, prefix: &str) -> Result<Vec<Draft>, String> {
    let jobs = match serde_json::from_str(source).map_err(|error| format!("invalid JSON: {error}"))? {
        Value::Array(jobs) => jobs,
        job => vec![job],
    };
    // If several jobs map to the same name, the first one wins.
    let names = jobs.iter().rev().filter_map(|job| job["name"].as_str());
    let owners = names.map(|name| (sanitize(name), name.to_owned())).collect();
    let draft = |mut job: Value| {
        let name = text(&mut job, "/name").ok_or("a job has no `name`")?;
        let mut unsupported = implicit_features(&job);
        let fields = check_parents(&job, &owners).and_then(|()| fields(&mut job, &name, prefix));
        unsupported.extend(leftovers(&job, "", REASONS));
        Ok(Draft { name, fields, unsupported })
    };
    jobs.into_iter().map(draft).collect()
}

/// Rejects a job if one of its parents converts to the same name as another job, because it would then depend
/// on the wrong job.
fn check_parents(job: &Value, owners: &BTreeMap<String, String>) -> Result<(), String> {
    for parent in job["parents"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        if let Some(other) = owners.get(&sanitize(parent)).filter(|owner| *owner != parent) {
            return Err(format!(
                "its parent `{parent}` maps to the same name as `{other}`; rename one of them"
            ));
        }
    }
    Ok(())
}

/// Reports the environment variables and network that Chronos provides implicitly.
fn implicit_features(job: &Value) -> Vec<Unsupported> {
    let words = job["arguments"].as_array().into_iter().flatten().chain([&job["command"]]);
    let line = words.filter_map(Value::as_str).collect::<Vec<_>>().join(" ");
    let unset =
        ["CHRONOS_", "MESOS_", "mesos_task_id"].into_iter().flat_map(|prefix| variables(&line, prefix));
    let unset = unset.chain(variables(&line, "HOST").take("HOST"));
    let has_host_network = job["container"].is_object() && job["container"]["network"].is_null();
    let network = has_host_network.then(|| Unsupported::new("host network", NETWORK));
    unset.map(|name| Unsupported::new(name, "not set; define it in `env`")).chain(network).collect()
}

fn fields(job: &mut Value, name: &str, prefix: &str) -> Result<Value, String> {
    discard(job, &STATISTICS);
    let priority = (take(job, "/highPriority") == Some(true)).then_some(75);
    let mut fields = json!({ "priority": priority, "tasks": [task(job, name)?] });
    if take(job, "/disabled") != Some(true) && !take_if_equal(job, "/disabled", "true") {
        fields["schedule"] = json!(schedule(job));
        let parents =
            translate(job, "parents", |parent| Some(format!("{prefix}{}", sanitize(parent.as_str()?))));
        if !parents.is_empty() {
            fields["after"] = json!({ "jobs": parents, "join": "latest" });
        }
    }
    Ok(fields)
}

fn schedule(job: &mut Value) -> Option<Value> {
    let (mut iso, timezone) = (text(job, "/schedule")?, text(job, "/scheduleTimeZone"));
    if let [repeats, start, period] = iso.split('/').collect::<Vec<_>>()[..] {
        let start = match start.split_once('T') {
            // In Chronos, the time zone overrides the start time's UTC offset.
            Some((day, time)) if timezone.is_some() => {
                format!("{day}T{}", time.split(['Z', '+', '-']).next()?)
            }
            None if start.is_empty() => format!("{:.0}", jiff::Timestamp::now()),
            _ => start.to_owned(),
        };
        iso = format!("{repeats}/{start}/{period}");
    }
    let overlap = (take(job, "/concurrent") == Some(true)).then_some("allow_all");
    let epsilon = job["epsilon"].as_str().and_then(|text| text.parse::<jiff::SignedDuration>().ok());
    let catch_up = match epsilon.map(|epsilon| epsilon.as_secs()).filter(|seconds| *seconds > 0) {
        Some(seconds) => {
            discard(job, &["epsilon"]);
            json!({ "policy": "skip", "window": format!("{seconds}s") })
        }
        None => json!("skip"),
    };
    Some(json!({ "iso": iso, "timezone": timezone, "overlap": overlap, "catch_up": catch_up }))
}

/// Converts a Chronos job to a task, using the Chronos defaults for omitted fields.
fn task(job: &mut Value, name: &str) -> Result<Value, String> {
    let variable = |pair: &Value| Some((pair["name"].as_str()?.to_owned(), literal(pair["value"].as_str()?)));
    let (cores, mebibytes) = (amount(job, "/cpus").unwrap_or(0.1), amount(job, "/mem").unwrap_or(128.0));
    let mut task = json!({
        "name": sanitize(name),
        "resources": { "cpu": format!("{:.0}m", cores * 1000.0), "memory": format!("{mebibytes:.0}Mi") },
        "env": BTreeMap::from_iter(translate(job, "environmentVariables", variable)),
        "constraints": Some(translate(job, "constraints", constraint)).filter(|all| !all.is_empty()),
        "retry": {
            "max_attempts": take(job, "/retries").unwrap_or(2u32).saturating_add(1),
            "backoff": { "initial": "1m", "factor": 1 },
        },
    });
    let mut words: Vec<String> = text(job, "/command").iter().map(|command| literal(command)).collect();
    let has_program = !words.is_empty();
    words.extend(translate(job, "arguments", |word| word.as_str().map(literal)));
    let has_shell = take(job, "/shell").unwrap_or(true) && has_program;
    if has_shell {
        words = vec!["/bin/sh".to_owned(), "-c".to_owned(), words.join(" ")];
    }
    match text(job, "/container/image") {
        Some(image) => {
            take_if_equal(job, "/container/type", "docker");
            take_if_equal(job, "/container/network", "bridge");
            let entrypoint = has_shell.then(|| [words.remove(0)]);
            let command = (!words.is_empty()).then_some(words);
            task["docker"] =
                json!({ "image": image, "entrypoint": entrypoint, "command": command, "writable": true });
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

fn constraint(parts: &Value) -> Option<String> {
    let attribute = if parts[0] == "hostname" { "name" } else { parts[0].as_str()? };
    (parts[1] == "EQUALS").then_some(format!("{attribute} == {}", parts[2].as_str()?))
}
