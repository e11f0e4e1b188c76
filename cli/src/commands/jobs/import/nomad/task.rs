//! One task of Nomad, with what it inherits from its group and its job.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::env::{Texts, complete, interpolate, meta_variable};
use crate::commands::jobs::import::draft::{Lost, literal};
use crate::commands::jobs::import::fields::{positive, take, take_if_equal, text, translate};

/// Nomad counts megahertz, and specs count cores.
const MEGAHERTZ_OF_CORE: u64 = 2_000;
const NANOS_OF_MILLI: u64 = 1_000_000;

/// Settings that a job, a group and a task can each have.
#[derive(Debug, Clone)]
pub(super) struct Scope {
    /// Templates by their names.
    env: Texts,
    constraints: Vec<String>,
    restarts: u32,
    delay_ns: u64,
}

impl Scope {
    /// The defaults of a batch job.
    pub(super) fn of_job(name: &str) -> Scope {
        let env = [("NOMAD_JOB_NAME", literal(name)), ("NOMAD_ALLOC_INDEX", "${task.index}".to_owned())];
        let env = env.map(|(name, value)| (name.to_owned(), value)).into();
        Scope { env, constraints: Vec::new(), restarts: 3, delay_ns: 15_000 * NANOS_OF_MILLI }
    }

    /// Adds the settings of a job, a group or a task.
    pub(super) fn within(&self, part: &mut Value) -> Scope {
        let mut scope = self.clone();
        for (key, value) in take::<Texts>(part, "/Meta").unwrap_or_default() {
            scope.set_meta(&key, literal(&value));
        }
        scope.constraints.extend(translate(part, "Constraints", constraint));
        scope.restarts = take(part, "/RestartPolicy/Attempts").unwrap_or(self.restarts);
        scope.delay_ns = take(part, "/RestartPolicy/Delay").unwrap_or(self.delay_ns);
        take_if_equal(part, "/RestartPolicy/Mode", "fail");
        scope
    }

    /// Sets the variables of a key, also the one in capitals. Returns the value before.
    pub(super) fn set_meta(&mut self, key: &str, template: String) -> Option<String> {
        let name = meta_variable(key);
        let before = self.env.insert(name.clone(), template.clone());
        self.env.insert(name.to_uppercase(), template);
        before
    }
}

pub(super) fn task(
    source: &mut Value,
    name: &str,
    scope: &Scope,
    lost: &mut Vec<Lost>,
) -> Result<Value, String> {
    let Scope { mut env, constraints, restarts, delay_ns } = scope.within(source);
    complete(&mut env, source, name, lost);
    let mut files = BTreeMap::from_iter(translate(source, "Templates", file));
    if source["Driver"] == "docker"
        && (!files.is_empty() || source["Config"].to_string().contains("\"/local"))
    {
        let why = "a container has no /local: `berth explain tasks.files` says where files are";
        lost.push(Lost::new(format!("the paths of files in task {name}"), why));
    }
    if env.contains_key("NOMAD_TASK_DIR") {
        files.insert("local/.keep".to_owned(), json!({ "text": "This file makes NOMAD_TASK_DIR." }));
    }
    let (executor, program) = program(source, name, &env)?;
    let span = |nanos: u64| format!("{}ms", nanos / NANOS_OF_MILLI);
    let backoff = json!({ "initial": span(delay_ns), "factor": 1, "max": span(delay_ns) });
    Ok(json!({
        "name": name,
        executor: program,
        "env": env,
        "files": files,
        "resources": resources(source, name, lost),
        "constraints": (!constraints.is_empty()).then_some(constraints),
        "retry": (restarts > 0).then(|| json!({ "max_attempts": restarts.saturating_add(1), "backoff": backoff })),
        "stop_grace": positive(source, "/KillTimeout").map(span),
    }))
}

/// The executor and its fields.
fn program(source: &mut Value, name: &str, env: &Texts) -> Result<(&'static str, Value), String> {
    let arguments = take::<Vec<Value>>(source, "/Config/args").into_iter().flatten();
    let arguments = arguments.map(|word| word.as_str().map_or_else(|| word.to_string(), str::to_owned));
    let words = text(source, "/Config/command").into_iter().chain(arguments);
    let command: Vec<String> = words.map(|word| interpolate(&word, env)).collect();
    match text(source, "/Driver").unwrap_or_default().as_str() {
        "exec" | "exec2" | "raw_exec" => Ok(("exec", json!({ "command": command }))),
        "docker" => {
            let entrypoint: Option<Vec<String>> = take::<Vec<String>>(source, "/Config/entrypoint")
                .map(|words| words.iter().map(|word| interpolate(word, env)).collect());
            let container = json!({
                "image": text(source, "/Config/image").map(|image| interpolate(&image, env)),
                "command": (!command.is_empty()).then_some(command),
                "entrypoint": entrypoint,
                "work_dir": text(source, "/Config/work_dir"),
                "writable": take(source, "/Config/readonly_rootfs") != Some(true),
            });
            Ok(("docker", container))
        }
        other => Err(format!("task {name} has the driver `{other}`: change it to exec or docker first")),
    }
}

fn resources(source: &mut Value, name: &str, lost: &mut Vec<Lost>) -> Value {
    let cores = positive(source, "/Resources/Cores").map(|cores| cores.to_string());
    let cpu = cores.or_else(|| {
        let megahertz = positive(source, "/Resources/CPU")?;
        let why = format!("{MEGAHERTZ_OF_CORE} MHz count as one core: check `resources.cpu`");
        lost.push(Lost::new(format!("{megahertz} MHz of task {name}"), why));
        Some(format!("{}m", megahertz.saturating_mul(1_000).div_ceil(MEGAHERTZ_OF_CORE)))
    });
    let memory = positive(source, "/Resources/MemoryMB").unwrap_or(300);
    let most = positive(source, "/Resources/MemoryMaxMB");
    json!({ "cpu": cpu, "memory": format!("{memory}Mi"), "memory_max": most.map(|most| format!("{most}Mi")) })
}

/// The path and the content of a template that is only text.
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
    Some(format!("{attribute} {operator} {}", source["RTarget"].as_str()?))
}
