//! Finds the field that an unknown key stands for, if that field is in another map.
//!
//! Many maps have fields with the same name and different meanings, so a name alone proves nothing. Only the keys of
//! jobs, services, tasks and their programs get a hint.
//!
//! The map reader calls `hint` for each unknown key. For example, `memory` or `ram` directly in a task gets
//! the suggestion `tasks.resources.memory`. A `Layout` lists the fields of one kind of map, and is identified
//! by its title. An executor is the field that says what a task runs, such as `exec` or `container`.

use crate::diagnostic::wording::{did_you_mean, normalize, quote};
use crate::fields::service::{ProcessFields, ServiceFields, document_layout, entry_layout};
use crate::fields::{
    ApprovalFields, BackoffFields, ChildJobFields, ContainerFields, DefaultsFields, DuckDbFields, ExecFields,
    JobFields, PythonFields, RetryFields, SqlFields, TaskFields,
};
use crate::reader::CheckedMap;
use crate::reader::object::{Layout, Object, Presence};

const COMMAND: &str = "exec.command";
const CONTAINER_COMMAND: &str = "container.command";
const IMAGE: &str = "container.image";
const ATTEMPTS: &str = "retry.max_attempts";

/// Paths of fields, each with the keys that mean the same, in lowercase and without separators.
type Synonyms = [(&'static str, &'static [&'static str])];

const IN_TASK: &Synonyms = &[
    (COMMAND, &["command", "commands", "cmd", "run", "script", "args"]),
    (IMAGE, &["image"]),
    ("container", &["docker"]),
    ("container.entrypoint", &["entrypoint"]),
    ("container.work_dir", &["workdir", "workingdir", "workingdirectory"]),
    ("resources.cpu", &["cpu", "cpus", "cores"]),
    ("resources.memory", &["memory", "mem", "ram"]),
    ("resources.memory_max", &["memorymax", "memorylimit"]),
    ("resources.gpu", &["gpu", "gpus"]),
    (ATTEMPTS, &["maxattempts", "attempts", "retries", "maxretries", "backofflimit"]),
    ("retry.backoff", &["backoff"]),
    ("retry.backoff.initial", &["retrydelay"]),
    ("env", &["environment", "envs", "envvars"]),
    ("constraints", &["constraint", "nodeselector"]),
    ("python.requirements", &["requirements"]),
];

const IN_JOB: &Synonyms = &[
    ("schedule.cron", &["cron", "crontab", "scheduleinterval"]),
    ("schedule.every", &["every", "interval"]),
    ("schedule.at", &["at"]),
    ("schedule.timezone", &["timezone", "tz"]),
    ("schedule.catch_up", &["catchup"]),
    ("schedule.jitter", &["jitter"]),
    ("schedule.not_before", &["notbefore", "startdate"]),
    ("schedule.not_after", &["notafter", "enddate"]),
    ("schedule.business_days", &["businessdays"]),
    ("concurrency.overlap", &["overlap"]),
    ("after.join", &["join"]),
];

/// The fields of a job that are often put in a task by mistake.
const JOB_WIDE_FIELDS: [&str; 6] = ["schedule", "params", "priority", "owner", "labels", "tenant"];

/// The maps that can hold a task's fields.
const TASKS: [&str; 4] = [
    TaskFields::LAYOUT.title,
    DefaultsFields::LAYOUT.title,
    ServiceFields::LAYOUT.title,
    ProcessFields::LAYOUT.title,
];

/// The executors in which a task's fields are often put by mistake.
const EXECUTORS: [&str; 7] = [
    ExecFields::LAYOUT.title,
    ContainerFields::LAYOUT.title,
    PythonFields::LAYOUT.title,
    SqlFields::LAYOUT.title,
    DuckDbFields::LAYOUT.title,
    ApprovalFields::LAYOUT.title,
    ChildJobFields::LAYOUT.title,
];

/// Returns the path within a task of the field that `key` means.
fn task_path(key: &str) -> Option<&'static str> {
    let exact = TaskFields::LAYOUT.public_fields().find(|field| field.name == key);
    exact.map(|field| field.name).or_else(|| look_up(IN_TASK, key))
}

/// Returns the first field of a path.
fn outermost(path: &str) -> &str {
    path.split(['.', '[']).next().unwrap_or_default()
}

/// Returns true if a path within a task leads to its executor.
fn is_executor(path: &str) -> bool {
    TaskFields::LAYOUT.names(Presence::Executor).any(|name| name == outermost(path))
}

/// Returns true if `key` means a task's executor, or one of its fields.
pub(super) fn describes_program(key: &str) -> bool {
    task_path(key).is_some_and(is_executor)
}

/// Shows the form of a map that is often given a bare value, as in `exec: ls -l` or `retry: 3`.
pub(super) fn map_example(layout: &Layout) -> Option<String> {
    let examples = [
        (ExecFields::LAYOUT.title, "exec: { command: [PROGRAM, ARGUMENT, ...] }"),
        (ContainerFields::LAYOUT.title, "container: { image: NAME }"),
        (RetryFields::LAYOUT.title, "retry: { max_attempts: N }"),
    ];
    let (_, example) = examples.into_iter().find(|(title, _)| *title == layout.title)?;
    Some(format!("use `{example}`"))
}

/// Names the field that is meant by an unknown `key` of `map`, which is at `map_path`.
pub(super) fn hint(key: &str, map: &CheckedMap<'_>, map_path: &str, layout: &Layout) -> Option<String> {
    if layout.title == TaskFields::LAYOUT.title && means_max_parallel(key, map) {
        return Some(did_you_mean("max_parallel"));
    }

    let is_job = layout.title == JobFields::LAYOUT.title;
    if let Some(path) = path_in_task(key, map, layout) {
        // A task's field at the top level of a job belongs in one of its tasks.
        let section = if is_job { "tasks" } else { outermost(map_path) };
        return task_field_hint(key, &path, section);
    }

    if is_job {
        return look_up(IN_JOB, key).map(did_you_mean);
    }

    let is_job_field = layout.title == TaskFields::LAYOUT.title && JOB_WIDE_FIELDS.contains(&key);
    is_job_field.then(|| format!("{} applies to the whole job; move it to the top level", quote(key)))
}

/// Returns true if `key` would stand for `count`, but the task in `map` already has its number of indexes.
fn means_max_parallel(key: &str, map: &CheckedMap<'_>) -> bool {
    let is_array = map.get("for_each").is_some() || map.get("count").is_some();
    is_array && map.get("max_parallel").is_none() && TaskFields::LAYOUT.synonym(key) == Some("count")
}

/// Suggests the task's field at `path` in place of `key`, if the document's top-level `section` accepts that field.
fn task_field_hint(key: &str, path: &str, section: &str) -> Option<String> {
    let (prefix, fields) = match section {
        "tasks" | "on_failure" | "finally" => (format!("{section}."), TaskFields::LAYOUT),
        "defaults" => ("defaults.".to_owned(), DefaultsFields::LAYOUT),
        "services" => ("services.".to_owned(), entry_layout()),
        // A service's own document has these fields at its top level.
        _ => (String::new(), document_layout()),
    };
    let is_accepted = fields.field(outermost(path)).is_some();
    if !is_accepted {
        return None;
    }

    let suggestion = if prefix.is_empty() && path == key {
        format!("move {} to the top level", quote(key))
    } else {
        did_you_mean(&format!("{prefix}{path}"))
    };
    let remark = if path == ATTEMPTS { " It also counts the first attempt" } else { "" };
    Some(format!("{suggestion}{remark}"))
}

/// Returns the path within a task of the field that an unknown `key` of `map` means.
fn path_in_task(key: &str, map: &CheckedMap<'_>, layout: &Layout) -> Option<String> {
    let is_task = TASKS.contains(&layout.title);

    // A synonym of one of the map's own fields is the better guess.
    if !is_task && layout.synonym(key).is_some() {
        return None;
    }
    if layout.title == RetryFields::LAYOUT.title {
        return BackoffFields::LAYOUT.field(key).map(|field| format!("retry.backoff.{}", field.name));
    }

    let path = task_path(key)?;
    if EXECUTORS.contains(&layout.title) {
        return (!is_executor(path)).then(|| path.to_owned());
    }
    if !is_task && layout.title != JobFields::LAYOUT.title {
        return None;
    }

    fit_to_executor(path, key, map)
}

/// Adapts a suggested `path` to the executor that `map` already has.
fn fit_to_executor(path: &str, key: &str, map: &CheckedMap<'_>) -> Option<String> {
    let has = |field: &str| map.get(field).is_some();
    match path {
        COMMAND if has("container") => Some(CONTAINER_COMMAND.to_owned()),
        COMMAND if has("python") => {
            PythonFields::LAYOUT.field(key).map(|field| format!("python.{}", field.name))
        }
        // A task has only one executor, so the options of the others are of no use to it.
        _ if has("exec") && is_executor(path) && ![COMMAND, IMAGE].contains(&path) => None,
        _ => Some(path.to_owned()),
    }
}

fn look_up(synonyms: &Synonyms, key: &str) -> Option<&'static str> {
    let key = normalize(key);
    synonyms.iter().find(|(_, keys)| keys.contains(&key.as_str())).map(|(path, _)| *path)
}

#[cfg(test)]
mod tests {
    use super::{IN_JOB, IN_TASK};

    #[test]
    fn every_suggested_field_exists() {
        let known = crate::field_paths();
        let in_task = IN_TASK.iter().map(|(path, _)| format!("tasks.{path}"));
        for path in in_task.chain(IN_JOB.iter().map(|(path, _)| (*path).to_owned())) {
            // Nodes define their own resources, so the schema does not list GPUs.
            assert!(known.contains(&path) || path == "tasks.resources.gpu", "{path}");
        }
    }

    #[test]
    fn hint_is_the_full_path_of_an_equivalent_field_or_nothing() {
        let job = |field: &str| format!("kind: Job\n{field}\ntasks: [{{ name: a, fake: {{}} }}]");
        let task = |fields: &str| format!("kind: Job\ntasks: [{{ name: a, {fields} }}]");
        let service = |fields: &str| format!("kind: Service\n{fields}");
        for (body, expected) in [
            (job("image: alpine:3.20"), Some("`tasks.container.image`")),
            ("kind: Job\ncommand: ./backup.sh".to_owned(), Some("`tasks.exec.command`")),
            (task("run: make"), Some("`tasks.exec.command`")),
            (task("exec: make"), Some("`exec: { command: [")),
            (task("fake: {}, retry: 3"), Some("`retry: { max_attempts: N }`")),
            (job("timezone: UTC"), Some("`schedule.timezone`")),
            (job("timeZone: UTC"), Some("`schedule.timezone`")),
            (job("retries: 3"), Some("`tasks.retry.max_attempts`")),
            (job("env: { A: b }"), Some("`tasks.env`")),
            (job("defaults: { memory: 1Gi }"), Some("`defaults.resources.memory`")),
            (job("schedule: { calendar: daily }"), Some("`cron`")),
            (job("checksum: x"), None),
            (task("fake: {}, cpu: 2"), Some("`tasks.resources.cpu`")),
            (task("fake: {}, parallelism: 2"), Some("`count`")),
            (task("fake: {}, for_each: [a], parallelism: 2"), Some("`max_parallel`")),
            (task("fake: {}, count: 9, parallelism: 2"), Some("`max_parallel`")),
            (task("fake: {}, schedule: '@daily'"), Some("top level")),
            (task("fake: {}, retry: { max_attempts: 2, factor: 2 }"), Some("`tasks.retry.backoff.factor`")),
            (task("container: { image: i }, command: [x]"), Some("`tasks.container.command`")),
            (task("container: { image: i, env: { A: b } }"), Some("`tasks.env`")),
            (task("container: { image: i, cmd: [x] }"), Some("`command`")),
            (task("exec: { command: [x], work_dir: /a }"), None),
            (service("exec: { command: [x] }\nmemory: 1Gi"), Some("`resources.memory`")),
            (service("exec: { command: [x], env: { A: b } }"), Some("top level")),
            (service("exec: { command: [x], retries: 1 }"), None),
        ] {
            let text = format!("apiVersion: berth/v1\nname: j\n{body}\n");
            let report = crate::parse(text.as_bytes(), "job.yaml").unwrap_err();
            let [diagnostic] = &report.diagnostics[..] else { panic!("{}", report.render(false)) };
            match (&diagnostic.help, expected) {
                (Some(help), Some(part)) => assert!(help.contains(part), "{body}: {help}"),
                (help, _) => assert_eq!(help.as_deref(), expected, "{body}"),
            }
        }
    }
}
