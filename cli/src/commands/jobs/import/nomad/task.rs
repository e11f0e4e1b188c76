//! Converts one Nomad task, including the settings it inherits from its group and job.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::env::{EnvMap, add_task_env, interpolate, meta_variable};
use crate::commands::jobs::import::draft::{Unsupported, literal};
use crate::commands::jobs::import::fields::{discard, positive, take, text, translate};

/// Conversion factor from Nomad's CPU unit (MHz) to the cores that specs use.
const MHZ_PER_CORE: u64 = 2_000;
const NANOS_PER_MILLI: u64 = 1_000_000;
const NANOS_PER_SECOND: u64 = 1_000 * NANOS_PER_MILLI;
/// The default period in which a batch job's restarts and reschedules are counted.
const INTERVAL_NS: u64 = 24 * 3_600 * NANOS_PER_SECOND;
const RESCHEDULE_DELAY_NS: u64 = 5 * NANOS_PER_SECOND;
const KILL_TIMEOUT_NS: u64 = 5 * NANOS_PER_SECOND;

/// Settings that can appear at the job, group or task level.
#[derive(Debug, Clone)]
pub(super) struct Scope {
    /// Environment variable templates, by name.
    env: EnvMap,
    constraints: Vec<String>,
    restarts: u32,
    reschedules: u32,
    delay_ns: u64,
}

impl Scope {
    /// Nomad's defaults for a batch job.
    pub(super) fn for_job(name: &str) -> Scope {
        let env = [("NOMAD_JOB_NAME", literal(name)), ("NOMAD_ALLOC_INDEX", "${task.index}".to_owned())];
        let env = env.map(|(name, value)| (name.to_owned(), value)).into();
        Scope { env, constraints: Vec::new(), restarts: 3, reschedules: 1, delay_ns: 15 * NANOS_PER_SECOND }
    }

    /// Returns this scope overlaid with the settings of a job, group or task.
    pub(super) fn nested(&self, part: &mut Value, unsupported: &mut Vec<Unsupported>) -> Scope {
        let mut scope = self.clone();
        for (key, value) in take::<EnvMap>(part, "/Meta").unwrap_or_default() {
            if value.contains("${") {
                let reason = "they are not interpolated; write out the full value";
                unsupported.push(Unsupported::new(format!("variables within meta {key}"), reason));
            }
            scope.set_meta(&key, literal(&value));
        }
        scope.constraints.extend(translate(part, "Constraints", constraint));
        scope.restarts = take(part, "/RestartPolicy/Attempts").unwrap_or(self.restarts);
        scope.delay_ns = take(part, "/RestartPolicy/Delay").unwrap_or(self.delay_ns);
        for policy in ["Reschedule", "ReschedulePolicy"] {
            scope.reschedules = take(part, &format!("/{policy}/Attempts")).unwrap_or(scope.reschedules);
            if let Some(policy) = part.get_mut(policy).filter(|_| scope.reschedules == 0) {
                discard(policy, &["Interval", "Delay", "DelayFunction", "MaxDelay"]);
            }
        }
        discard_defaults(part);
        scope
    }

    /// Sets the `NOMAD_META_*` variable for `key` and its uppercase variant. Returns the previous value.
    pub(super) fn set_meta(&mut self, key: &str, template: String) -> Option<String> {
        let name = meta_variable(key);
        let before = self.env.insert(name.clone(), template.clone());
        self.env.insert(name.to_uppercase(), template);
        before
    }
}

/// Removes the settings that have their default value, which `nomad job inspect` spells out.
fn discard_defaults(part: &mut Value) {
    for (pointer, default) in [
        ("/RestartPolicy/Mode", json!("fail")),
        ("/RestartPolicy/Interval", json!(INTERVAL_NS)),
        ("/ReschedulePolicy/Interval", json!(INTERVAL_NS)),
        ("/ReschedulePolicy/Delay", json!(RESCHEDULE_DELAY_NS)),
        ("/ReschedulePolicy/DelayFunction", json!("constant")),
        ("/Consul/Cluster", json!("default")),
        ("/Identity/Name", json!("default")),
        ("/Identity/Audience", json!(["nomadproject.io"])),
    ] {
        if let Some(slot) = part.pointer_mut(pointer).filter(|slot| **slot == default) {
            slot.take();
        }
    }
}

pub(super) fn task(
    source: &mut Value,
    name: &str,
    scope: &Scope,
    unsupported: &mut Vec<Unsupported>,
) -> Result<Value, String> {
    let Scope { mut env, constraints, restarts, reschedules, delay_ns } = scope.nested(source, unsupported);
    add_task_env(&mut env, source, name, unsupported);
    let mut files = BTreeMap::from_iter(translate(source, "Templates", file));
    let settings = format!("{} {}", source["Config"], json!(env));
    let mut paths = settings.split(['"', '\'', ' ', '=', '>', '<']).filter_map(|word| word.strip_prefix('/'));
    if (source["Driver"] == "docker" && !files.is_empty())
        || paths.any(|path| matches!(path.split('/').next(), Some("local" | "alloc" | "secrets")))
    {
        let reason =
            "tasks have no /local, /alloc or /secrets; see `berth explain tasks.files` for file locations";
        unsupported.push(Unsupported::new(format!("file paths in task {name}"), reason));
    }
    if env.contains_key("NOMAD_TASK_DIR") {
        files.insert("local/.keep".to_owned(), json!({ "text": "Placeholder that creates NOMAD_TASK_DIR." }));
    }
    let (executor, program) = program(source, name, &env)?;
    // Each reschedule starts a new allocation with a new allowance of restarts.
    let attempts = restarts.saturating_add(1).saturating_mul(reschedules.saturating_add(1));
    let duration = |nanos: u64| format!("{}ms", nanos / NANOS_PER_MILLI);
    let backoff = json!({ "initial": duration(delay_ns), "factor": 1, "max": duration(delay_ns) });
    let stop_signal =
        text(source, "/KillSignal").or_else(|| (executor == "exec").then(|| "SIGINT".to_owned()));
    Ok(json!({
        "name": name,
        executor: program,
        "env": env,
        "files": files,
        "resources": resources(source, name, unsupported),
        "constraints": (!constraints.is_empty()).then_some(constraints),
        "retry": (attempts > 1).then(|| json!({ "max_attempts": attempts, "backoff": backoff })),
        "stop_signal": stop_signal,
        "stop_grace": duration(positive(source, "/KillTimeout").unwrap_or(KILL_TIMEOUT_NS)),
    }))
}

/// Returns the executor name and its spec fields.
fn program(source: &mut Value, name: &str, env: &EnvMap) -> Result<(&'static str, Value), String> {
    let arguments = take::<Vec<Value>>(source, "/Config/args").into_iter().flatten();
    let arguments = arguments.map(|word| word.as_str().map_or_else(|| word.to_string(), str::to_owned));
    let words = text(source, "/Config/command").into_iter().chain(arguments);
    let mut command: Vec<String> = words.map(|word| interpolate(&word, env)).collect();
    match text(source, "/Driver").unwrap_or_default().as_str() {
        "exec" | "exec2" | "raw_exec" => Ok(("exec", json!({ "command": command }))),
        "docker" => {
            let words = take::<Vec<String>>(source, "/Config/entrypoint").unwrap_or_default();
            let mut entrypoint: Vec<String> = words.iter().map(|word| interpolate(word, env)).collect();
            let work_dir = text(source, "/Config/work_dir").map(|dir| interpolate(&dir, env));
            // A spec expands variables only in `command`, so the entrypoint's arguments move there.
            command.splice(..0, entrypoint.drain(entrypoint.len().min(1)..));
            if entrypoint.iter().chain(&work_dir).any(|word| word.contains("${")) {
                return Err(format!(
                    "task {name} has a variable in its entrypoint or `work_dir`; write out its value"
                ));
            }
            let container = json!({
                "image": text(source, "/Config/image").map(|image| interpolate(&image, env)),
                "command": (!command.is_empty()).then_some(command),
                "entrypoint": (!entrypoint.is_empty()).then_some(entrypoint),
                "work_dir": work_dir,
            });
            Ok(("container", container))
        }
        other => Err(format!(
            "task {name} uses the unsupported driver `{other}`; change it to exec or docker first"
        )),
    }
}

fn resources(source: &mut Value, name: &str, unsupported: &mut Vec<Unsupported>) -> Value {
    let cores = positive(source, "/Resources/Cores").map(|cores| cores.to_string());
    let cpu = cores.or_else(|| {
        let megahertz = positive(source, "/Resources/CPU")?;
        let reason = format!("converted at {MHZ_PER_CORE} MHz per core; check `resources.cpu`");
        unsupported.push(Unsupported::note(format!("{megahertz} MHz of task {name}"), reason));
        Some(format!("{}m", megahertz.saturating_mul(1_000).div_ceil(MHZ_PER_CORE)))
    });
    let memory = positive(source, "/Resources/MemoryMB").unwrap_or(300);
    let memory_max = positive(source, "/Resources/MemoryMaxMB");
    json!({ "cpu": cpu, "memory": format!("{memory}Mi"), "memory_max": memory_max.map(|memory_max| format!("{memory_max}Mi")) })
}

/// The path and contents of a template, if it is plain text.
fn file(template: &Value) -> Option<(String, Value)> {
    let text = template["EmbeddedTmpl"].as_str().filter(|text| !text.is_empty())?;
    let path = template["DestPath"].as_str()?.replace("${NOMAD_TASK_DIR}", "local");
    let is_plain = !text.contains(template["LeftDelim"].as_str().unwrap_or("{{")) && !path.contains('$');
    let mode = template["Perms"].as_str().and_then(|mode| u32::from_str_radix(mode, 8).ok());
    let content = json!({ "text": literal(text), "executable": mode.is_some_and(|mode| mode & 0o100 != 0) });
    (is_plain && template["Envvars"] != true).then_some((path, content))
}

fn constraint(source: &Value) -> Option<String> {
    let attribute = match source["LTarget"].as_str()?.strip_prefix("${")?.strip_suffix('}')? {
        "attr.kernel.name" => "os",
        "node.unique.name" => "name",
        "node.class" => "class",
        other => other.strip_prefix("meta.")?,
    };
    let operator = match source["Operand"].as_str()? {
        "=" | "==" | "is" => "==",
        "!=" | "not" => "!=",
        _ => return None,
    };
    let value = source["RTarget"].as_str().filter(|value| !value.contains("${"))?;
    Some(format!("{attribute} {operator} {value}"))
}
