//! The variables of a task of Nomad, and how they get into its texts.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::commands::jobs::import::draft::{Lost, literal, variables};
use crate::commands::jobs::import::fields::{take, text};

const ALLOC_DIR: &str = "all groups and indexes share it, and it has no `data`, `tmp` or `logs`: \
                         make a folder in it for each allocation";
const TASK_DIR: &str = "it is the relative path `local`: make it absolute before a `cd`";
const SECRET: &str = "a secret cannot stand in a command: let the program or a shell read the variable";

pub(super) type Texts = BTreeMap<String, String>;

pub(super) fn meta_variable(key: &str) -> String {
    format!("NOMAD_META_{}", key.replace(|c: char| !c.is_ascii_alphanumeric(), "_"))
}

/// Adds the task's own variables, and those of Nomad that it uses.
pub(super) fn complete(env: &mut Texts, source: &mut Value, task: &str, lost: &mut Vec<Lost>) {
    let mut lose = |what: &str, why: &str| lost.push(Lost::new(format!("{what} in task {task}"), why));
    let name = literal(&text(source, "/Name").unwrap_or_default());
    let written = source.to_string();
    for used in variables(&written, "NOMAD_") {
        let (value, difference) = match used {
            "NOMAD_ALLOC_DIR" => (Some("${run.dir}"), Some(ALLOC_DIR)),
            "NOMAD_TASK_DIR" => (Some("local"), Some(TASK_DIR)),
            "NOMAD_TASK_NAME" => (Some(name.as_str()), None),
            _ if env.contains_key(used) => continue,
            _ => (None, Some("it is not set: write it in `env`")),
        };
        env.extend(value.map(|value| (used.to_owned(), value.to_owned())));
        if let Some(why) = difference {
            lose(used, why);
        }
    }
    if ["${attr.", "${meta.", "${node."].iter().any(|fact| written.contains(fact)) {
        lose("facts of the node", "a task knows only `${node.name}`");
    }
    let own = take::<Texts>(source, "/Env").into_iter().flatten();
    let own: Texts = own.map(|(name, value)| (name, interpolate(&value, env))).collect();
    for (name, _) in own.iter().filter(|(_, value)| value.contains("$${")) {
        lose(&format!("variables within {name}"), "nothing replaces them: write the whole value");
    }
    env.extend(own);
    let config = source["Config"].to_string();
    for (name, value) in env {
        let variable = format!("${{{name}}}");
        if is_secret(name, value) && config.contains(&variable) {
            lose(&variable, SECRET);
        }
    }
}

/// Replaces the variables that Nomad would replace. Secrets and unknown variables stay for the shell.
pub(super) fn interpolate(text: &str, env: &Texts) -> String {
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
    // A name such as KEY says nothing about a value that comes from a parameter.
    let has_variables = template.replace("$${", "").contains("${");
    berth_spec::looks_like_secret(if has_variables { "" } else { name }, template)
}
