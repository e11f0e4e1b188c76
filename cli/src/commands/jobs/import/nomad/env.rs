//! Environment variables of a Nomad task, and their interpolation.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::commands::jobs::import::draft::{UNSET, Unsupported, literal, variables};
use crate::commands::jobs::import::fields::{take, text};
use crate::commands::jobs::import::shell::Script;

const ALLOC_DIR: &str = "all groups and indexes share it, and it has no `data`, `tmp` or `logs` subdirectories; \
            create a subdirectory for each allocation";
const TASK_DIR: &str =
    "the variable is set to the relative path `local`; make it absolute before changing directory";
const SECRET: &str =
    "secrets are not interpolated into commands; read the variable from the program or a shell";

pub(super) type EnvMap = BTreeMap<String, String>;

pub(super) fn meta_variable(key: &str) -> String {
    format!("NOMAD_META_{}", key.replace(|c: char| !c.is_ascii_alphanumeric(), "_"))
}

/// Adds the task's own variables and the `NOMAD_*` variables that it references.
pub(super) fn add_task_env(
    env: &mut EnvMap,
    source: &mut Value,
    task: &str,
    unsupported: &mut Vec<Unsupported>,
) {
    let mut report = |what: &str, reason: &str| {
        unsupported.push(Unsupported::new(format!("{what} in task {task}"), reason))
    };
    let name = literal(&text(source, "/Name").unwrap_or_default());
    let source_json = source.to_string();
    for used in variables(&source_json, "NOMAD_") {
        let (value, caveat) = match used {
            "NOMAD_ALLOC_DIR" => (Some("${run.dir}"), Some(ALLOC_DIR)),
            "NOMAD_TASK_DIR" => (Some("local"), Some(TASK_DIR)),
            "NOMAD_TASK_NAME" => (Some(name.as_str()), None),
            _ if env.contains_key(used) => continue,
            _ => (None, Some(UNSET)),
        };
        env.extend(value.map(|value| (used.to_owned(), value.to_owned())));
        if let Some(reason) = caveat {
            report(used, reason);
        }
    }
    if ["${attr.", "${meta.", "${node."].iter().any(|fact| source_json.contains(fact)) {
        report("node attributes", "only `${node.name}` is available to tasks");
    }
    let task_env = take::<EnvMap>(source, "/Env").into_iter().flatten();
    let task_env: EnvMap = task_env.map(|(name, value)| (name, interpolate(&value, env))).collect();
    for (name, _) in task_env.iter().filter(|(_, value)| value.contains("$${")) {
        report(&format!("variables within {name}"), "they are not interpolated; write out the full value");
    }
    env.extend(task_env);
    let config = source["Config"].to_string();
    for (name, value) in env.iter() {
        let variable = format!("${{{name}}}");
        if is_secret(name, value) && config.contains(&variable) {
            report(&variable, SECRET);
        }
    }
    // A command inherits the Nomad client's variables. In a container, it has those of its image instead.
    if source["Driver"] != "docker" {
        let arguments = source["Config"]["args"].as_array().into_iter().flatten();
        for word in arguments.chain([&source["Config"]["command"]]).filter_map(Value::as_str) {
            let is_known = |name: &str| name.starts_with("NOMAD_") || env.contains_key(name);
            for unset in Script::scan(word).unset_variables(is_known) {
                report(&unset.what, &unset.reason);
            }
        }
    }
}

/// Interpolates variables as Nomad would. Secrets and unknown variables are left for the shell.
pub(super) fn interpolate(text: &str, env: &EnvMap) -> String {
    let value = |name: &str| env.get(name).filter(|value| !is_secret(name, value));
    let mut parts = text.split("${");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |done, part| {
        match part.split_once('}').and_then(|(name, rest)| Some((value(name)?, rest))) {
            Some((value, rest)) => done + value + rest,
            None => done + "$${" + part,
        }
    })
}

pub(super) fn is_secret(name: &str, template: &str) -> bool {
    // A name such as KEY does not imply a secret if the value comes from a parameter.
    let has_variables = template.replace("$${", "").contains("${");
    berth_spec::looks_like_secret(if has_variables { "" } else { name }, template)
}
