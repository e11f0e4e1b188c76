//! Converts Chronos jobs: a single job, or the list that the Chronos API returns.

mod task;
mod trigger;

use serde_json::{Value, json};

use self::trigger::Graph;
use super::draft::{DOWNLOAD, Draft, EMAIL, NETWORK, NODES, USER, Unsupported, VOLUMES};
use super::fields::{Reasons, discard, flag, leftovers, text};

const STATISTICS: [&str; 5] =
    ["successCount", "errorCount", "lastSuccess", "lastError", "errorsSinceLastSuccess"];
/// The other top-level fields that the `JobDeserializer` of Chronos 2 or 3 reads. It ignores all the rest.
#[rustfmt::skip]
const SETTINGS: &[&str] = &[
    "arguments", "async", "command", "concurrent", "constraints", "container", "cpus", "dataProcessingJobType",
    "description", "disabled", "disk", "environmentVariables", "epsilon", "executor", "executorFlags", "fetch",
    "highPriority", "maxCompletionTime", "mem", "name", "owner", "ownerName", "parents", "retries", "runAsUser",
    "schedule", "scheduleTimeZone", "shell", "softError", "taskInfoData", "uris",
    // Only forks of Chronos read this one.
    "gpus",
];
const REASONS: &Reasons = &Reasons {
    blocking: &[
        (&["uris", "fetch"], DOWNLOAD),
        (&["runAsUser"], USER),
        (&["volumes"], VOLUMES),
        (&["network"], NETWORK),
        (&["constraints"], NODES),
        (
            &["arguments"],
            "whether Chronos appends them to a shell command depends on its version; add them if it does",
        ),
    ],
    notes: &[
        (&["async"], "as in Chronos 3, the job ends when its command exits"),
        (&["dataProcessingJobType"], "a task reports its progress with `berth progress`"),
        (&["disk"], "disk space is not reserved; set a limit with `resources.disk_max`"),
        (&["epsilon"], "as in Chronos 3, a run starts however late it is"),
        (&["schedule"], "Chronos ignores it if the job has `parents`"),
        (&["scheduleTimeZone"], "the spec has no schedule"),
        (&["softError"], "its children need `after.on: ended`, so import them from the same file"),
    ],
};

/// Converts the Chronos jobs in `source`. `prefix` is prepended to the names of upstream jobs.
pub(super) fn read(source: &str, prefix: &str) -> Result<Vec<Draft>, String> {
    let jobs = match serde_json::from_str(source).map_err(|error| format!("invalid JSON: {error}"))? {
        Value::Array(jobs) => jobs,
        job => vec![job],
    };
    let graph = Graph::new(&jobs, prefix);

    let draft = |mut job: Value| {
        let name = text(&mut job, "/name").ok_or("a job has no `name`")?;
        let mut unsupported = Vec::new();
        let fields = fields(&mut job, &name, &graph, &mut unsupported);
        unsupported.extend(take_ignored(&mut job));
        unsupported.extend(leftovers(&job, "", REASONS));
        Ok(Draft { source: name.clone(), name, fields, unsupported })
    };
    jobs.iter().cloned().map(draft).collect()
}

/// Removes the fields that had no effect in Chronos, and returns a note for each.
fn take_ignored(job: &mut Value) -> Vec<Unsupported> {
    let Value::Object(fields) = job else { return Vec::new() };

    let mut notes = Vec::new();
    for (name, value) in fields {
        if !SETTINGS.contains(&name.as_str()) && !value.take().is_null() {
            notes.push(Unsupported::note(name.as_str(), "Chronos ignores this field"));
        }
    }
    notes
}

fn fields(
    job: &mut Value,
    name: &str,
    graph: &Graph<'_>,
    unsupported: &mut Vec<Unsupported>,
) -> Result<Value, String> {
    discard(job, &STATISTICS);

    let mut fields = trigger::convert(job, graph, unsupported)?;
    fields["tasks"] = json!([task::convert(job, name, unsupported)?]);
    fields["priority"] = json!((flag(job, "/highPriority") == Some(true)).then_some(75));
    fields["description"] = json!(text(job, "/description"));

    let email = text(job, "/owner");
    if email.is_some() {
        unsupported.push(Unsupported::note("owner", EMAIL));
    }
    fields["owner"] = match (text(job, "/ownerName"), email) {
        (Some(person), Some(email)) => json!(format!("{person} <{email}>")),
        (person, email) => json!(person.or(email)),
    };
    Ok(fields)
}
