//! Writes the corrected YAML for a program that is in the wrong place or has the wrong form, such as a `command`
//! string at the top level of a job. The YAML is in flow style, so it can be pasted at any indentation.
//!
//! The map reader calls `Correction::find` when it meets unknown keys, which often come from the format of
//! another tool. It then reports one error with a replacement, instead of one per key. In a task:
//!
//! ```text
//! written     image: alpine
//!             run: echo hi
//! suggested   container: { image: "alpine", command: ["echo", "hi"] }
//! ```
//!
//! Each key is mapped to the path of the field that it means, such as `container.image`. One executor (the
//! field that says what a task runs) is chosen, and the values are collected in a `Fields` tree and printed.

use std::collections::BTreeMap;

use berth_types::job_spec::template::Template;
use berth_types::name::is_env_name;

use super::misplaced::{ATTEMPTS, COMMAND, CONTAINER_COMMAND, IMAGE, is_executor, outermost, task_path};
use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{double_quote, list, normalize, quote};
use crate::fields::JobFields;
use crate::reader::CheckedMap;
use crate::reader::object::{Layout, Object, Presence};
use crate::shape::secret::looks_like_secret;
use crate::syntax::tree::{Entry, Node, Scalar, ScalarKind, Value};

/// A message repeats at most this much of a spec, as measured by [`size`].
const SIZE_MAX: u64 = 2_000;

/// The replacement for a secret value.
const SECRET: &str = "${secrets.NAME}";

/// Unknown fields of one map that together describe a program.
#[derive(Debug)]
pub(super) struct Correction<'n> {
    /// The entries, each with its path in a task. Never empty.
    moved: Vec<(&'static str, &'n Entry)>,
    /// True if the map is a job, which needs a task for them.
    is_job: bool,
}

impl<'n> Correction<'n> {
    /// Returns a correction if `map` has nothing to run, and its `unknown` entries say what it should run.
    pub(super) fn find(
        map: &CheckedMap<'_>,
        unknown: &[&'n Entry],
        layout: &Layout,
    ) -> Option<Correction<'n>> {
        let is_job = layout.title == JobFields::LAYOUT.title;
        if !lacks_program(map, unknown, layout) {
            return None;
        }

        let mut moved: Vec<(&'static str, &'n Entry)> =
            unknown.iter().filter_map(|entry| Some((task_path(&entry.key)?, *entry))).collect();

        // In a job, a key that is a synonym of a job's field is left to that suggestion, unless it names a
        // command. Elsewhere, keep only the fields that this kind of map accepts.
        moved.retain(|(path, entry)| {
            if is_job {
                *path == COMMAND || layout.synonym(&entry.key).is_none()
            } else {
                layout.field(outermost(path)).is_some()
            }
        });

        // With an image, the command belongs to the container. Options of other executors have no place.
        let selects_executor =
            |path: &&str| is_executor(path) && (!path.contains('.') || [COMMAND, IMAGE].contains(path));
        let executors = moved.iter().map(|(path, _)| *path).filter(selects_executor).map(outermost);
        // `false` sorts first, so any other executor takes precedence over `exec`.
        let executor = executors.min_by_key(|name| *name == "exec")?;
        for (path, _) in &mut moved {
            if *path == COMMAND && executor == "container" {
                *path = CONTAINER_COMMAND;
            }
        }
        moved.retain(|(path, _)| !is_executor(path) || outermost(path) == executor);

        let total: u64 = moved.iter().map(|(_, entry)| size(&entry.value) + entry.key.len() as u64).sum();
        (total <= SIZE_MAX).then_some(Correction { moved, is_job })
    }

    pub(super) fn covers(&self, key: &str) -> bool {
        self.moved.iter().any(|(_, entry)| entry.key == key)
    }

    /// Returns the entry at which the correction is reported.
    pub(super) fn first(&self) -> &'n Entry {
        self.moved[0].1
    }

    /// Returns one diagnostic for all of the entries. `context` describes their map.
    pub(super) fn diagnostic(&self, context: &str) -> Diagnostic {
        let keys = list(self.moved.iter().map(|(_, entry)| entry.key.as_str()));
        let (noun, pronoun) = if self.moved.len() == 1 { ("field", "it") } else { ("fields", "them") };
        let message = format!("unknown {noun} {keys} in {context}");
        let mut diagnostic = Diagnostic::new(Code::UnknownField, self.first().key_span, message);

        let prefix = if self.is_job { "tasks." } else { "" };
        let mut task = Fields::default();
        for (path, entry) in &self.moved {
            diagnostic = diagnostic.why(format!("{} corresponds to `{prefix}{path}`", quote(&entry.key)));
            task.insert(path, &entry.key, &entry.value);
        }

        let fields = task.to_yaml();
        let yaml = if self.is_job {
            format!("tasks: [{{ name: main, {} }}]", fields.join(", "))
        } else {
            fields.join("` and `")
        };
        diagnostic.help(format!("replace {pronoun} with `{yaml}`"))
    }
}

/// Returns whether `map` is a job without tasks, or a task without an executor.
fn lacks_program(map: &CheckedMap<'_>, unknown: &[&Entry], layout: &Layout) -> bool {
    if layout.title == JobFields::LAYOUT.title {
        return map.get("tasks").is_none()
            && unknown.iter().all(|entry| layout.synonym(&entry.key) != Some("tasks"));
    }

    let is_task = layout.field("exec").is_some();
    is_task && layout.names(Presence::Executor).all(|name| map.get(name).is_none())
}

/// Shows the map that was meant by a bare value, as in `exec: ls -l` or `retry: 3`.
pub(super) fn expand(node: &Node, layout: &Layout) -> Option<String> {
    let path = main_field(layout.title, node)?;
    if size(node) > SIZE_MAX {
        return None;
    }

    let mut task = Fields::default();
    task.insert(path, layout.title, node);
    Some(format!("use `{}`", task.to_yaml().concat()))
}

/// Converts a command line to the quoted items of a `command`. They start a shell if the line needs one.
pub(crate) fn split_command(line: &str) -> Vec<String> {
    plain_words(line).unwrap_or_else(|| shell_command(line, &[]))
}

/// Splits a line into quoted words, unless it needs a shell. A variable of the spec stays within one word.
fn plain_words(line: &str) -> Option<Vec<String>> {
    let mut words = vec![String::new()];
    let mut rest = line.trim();
    while let Some(next) = rest.chars().next() {
        let token = match leading_variable(rest) {
            Some(variable) => variable,
            None if "|<>&;()$*?~#\\\"'`\n".contains(next) => return None,
            None => &rest[..next.len_utf8()],
        };
        if next.is_whitespace() {
            words.push(String::new());
        } else {
            words.last_mut()?.push_str(token);
        }
        rest = &rest[token.len()..];
    }

    // A leading variable assignment or a shell builtin needs a shell too.
    let program = words[0].as_str();
    if program.contains('=') || [".", "cd", "exec", "exit"].contains(&program) {
        return None;
    }
    Some(words.iter().map(String::as_str).filter(|word| !word.is_empty()).map(double_quote).collect())
}

/// Returns the quoted items that run `line` in a shell, with `arguments` as its positional parameters.
fn shell_command(line: &str, arguments: &[String]) -> Vec<String> {
    // Escape the shell's own `${...}` as `$${...}`, so that Berth does not substitute it.
    let mut script = String::new();
    for (at, next) in line.char_indices() {
        let is_for_shell = line[at..].starts_with("${") && leading_variable(&line[at..]).is_none();
        if is_for_shell && !script.ends_with('$') {
            script.push('$');
        }
        script.push(next);
    }

    let mut items = Vec::from(["/bin/sh", "-c", script.as_str()].map(double_quote));
    if !arguments.is_empty() {
        // The first word after the script becomes `$0`.
        items.push(double_quote("sh"));
        items.extend_from_slice(arguments);
    }
    items
}

/// Returns the `${...}` at the start of `text`, if it is meant for Berth and not for a shell.
fn leading_variable(text: &str) -> Option<&str> {
    let inner = text.strip_prefix("${")?;
    let name = &inner[..inner.find(['}', '$'])?];
    let variable = &text[..name.len() + "${}".len()];

    // No shell accepts a name with a dot, so a misspelled variable is left for the parser to report.
    let is_dotted = name.trim_start_matches(char::is_alphanumeric).starts_with('.');
    (is_dotted || Template::parse(variable).is_ok()).then_some(variable)
}

/// What one key contributes to a `command`.
enum CommandPart {
    Line(String),
    /// The YAML of each item.
    Items(Vec<String>),
}

impl CommandPart {
    fn items(&self) -> Vec<String> {
        match self {
            CommandPart::Line(line) => split_command(line),
            CommandPart::Items(items) => items.clone(),
        }
    }
}

/// Returns the quoted items of a command and its arguments. If either needs a shell, that shell gets both.
fn join_command(parts: &[CommandPart]) -> Vec<String> {
    use CommandPart::{Items, Line};

    match parts {
        [Line(line), Line(arguments)] => split_command(&format!("{} {arguments}", line.trim_end())),
        // The arguments become the script's positional parameters. Append `"$@"` unless it already uses them.
        [Line(line), Items(arguments)] if !arguments.is_empty() && plain_words(line).is_none() => {
            let reads_arguments = ["$@", "$*", "\"$1", "${1"].into_iter().any(|name| line.contains(name));
            let suffix = if reads_arguments { "" } else { " \"$@\"" };
            shell_command(&format!("{}{suffix}", line.trim_end()), arguments)
        }
        // Only the arguments need a shell. Passing the program as `"$@"` keeps the shell from parsing its
        // words.
        [Items(program), Line(arguments)] if plain_words(arguments).is_none() => {
            shell_command(&format!("\"$@\" {arguments}"), program)
        }
        _ => parts.iter().flat_map(CommandPart::items).collect(),
    }
}

/// A map of the corrected spec.
#[derive(Default)]
struct Fields {
    /// The YAML of each value, by key.
    values: BTreeMap<String, String>,
    maps: BTreeMap<String, Fields>,
    /// The parts of `command`, which can come from several keys.
    command: Vec<CommandPart>,
}

impl Fields {
    /// Sets the field at `path` to a value that the spec has under `key`.
    fn insert(&mut self, path: &str, key: &str, value: &Node) {
        // Insert these maps key by key. Another entry may add to the same map, as `cpu` does to `resources`,
        // and a nested key may need correcting too, as in `resources: { mem: 1Gi }`.
        if ["exec", "container", "python", "resources", "retry"].contains(&path)
            && !value.entries().is_empty()
        {
            for entry in value.entries() {
                let name = match task_path(&entry.key).and_then(|known| known.split_once('.')) {
                    Some((map, name)) if map == path || (map, path) == ("exec", "container") => name,
                    _ => entry.key.as_str(),
                };
                self.insert(&format!("{path}.{name}"), &entry.key, &entry.value);
            }
            return;
        }

        // No path of ours has more than three fields. The limit keeps a key with many dots from nesting deeply.
        let path = main_field(path, value).unwrap_or(path);
        let mut names: Vec<&str> = path.splitn(3, '.').collect();
        let name = names.pop().unwrap_or_default().to_owned();
        let mut map = self;
        for outer in names {
            map = map.maps.entry(outer.to_owned()).or_default();
        }

        match path {
            COMMAND | CONTAINER_COMMAND if key == "args" => map.command.push(command_part(key, value)),
            COMMAND | CONTAINER_COMMAND => map.command.insert(0, command_part(key, value)),
            _ => {
                let attempts = if path == ATTEMPTS { attempts(key, value) } else { None };
                map.values.insert(name, attempts.unwrap_or_else(|| flow(key, value)));
            }
        }
    }

    /// Returns each field as `key: value`.
    fn to_yaml(&self) -> Vec<String> {
        let maps =
            self.maps.iter().map(|(key, map)| pair(key, &format!("{{ {} }}", map.to_yaml().join(", "))));
        let values = self.values.iter().map(|(key, value)| pair(key, value));
        let items = join_command(&self.command);
        let command = (!items.is_empty()).then(|| format!("command: [{}]", items.join(", ")));
        maps.chain(values).chain(command).collect()
    }
}

/// Returns the path of the field that is meant if a task's `field` has this value instead of a map.
fn main_field(field: &str, value: &Node) -> Option<&'static str> {
    match (field, value.scalar().map(Scalar::kind)) {
        ("exec", Some(ScalarKind::String)) => Some(COMMAND),
        ("exec", None) if matches!(value.value, Value::List(_)) => Some(COMMAND),
        ("container", Some(ScalarKind::String)) => Some(IMAGE),
        ("retry", Some(ScalarKind::Number)) => Some(ATTEMPTS),
        _ => None,
    }
}

fn command_part(key: &str, value: &Node) -> CommandPart {
    match &value.value {
        Value::Scalar(line) => CommandPart::Line(line.text.clone()),
        // CI systems list whole command lines under these keys.
        Value::List(items) if ["script", "commands"].contains(&key) => {
            let lines: Vec<String> = items
                .iter()
                .map(|item| item.scalar().map_or_else(|| flow(key, item), |line| line.text.trim().to_owned()))
                .collect();
            CommandPart::Line(lines.join(" && "))
        }
        Value::List(items) => CommandPart::Items(items.iter().map(|item| flow(key, item)).collect()),
        Value::Map(_) => CommandPart::Items(vec![flow(key, value)]),
    }
}

/// Returns the value for `max_attempts`, which includes the first attempt: `retries: 3` gives 4.
fn attempts(key: &str, value: &Node) -> Option<String> {
    let count: u64 = value.scalar()?.text.parse().ok()?;
    let omits_first = !normalize(key).ends_with("attempts");
    Some(count.saturating_add(u64::from(omits_first)).to_string())
}

/// Prints the value of `key` on one line. Secrets become references, because messages end up in logs.
fn flow(key: &str, node: &Node) -> String {
    match &node.value {
        Value::Scalar(scalar) => {
            let (name, text) = scalar.text.split_once('=').unwrap_or((key, scalar.text.as_str()));
            let is_secret = looks_like_secret(key, &scalar.text) || looks_like_secret(name, text);
            if is_secret && !scalar.text.contains("${") {
                return double_quote(SECRET);
            }

            match scalar.kind() {
                ScalarKind::String => double_quote(&scalar.text),
                ScalarKind::Null => "null".to_owned(),
                ScalarKind::Bool | ScalarKind::Number => scalar.text.clone(),
            }
        }
        Value::List(items) => {
            let variables: Option<Vec<String>> = if task_path(key) == Some("env") {
                items.iter().map(|item| variable(item)).collect()
            } else {
                None
            };
            if let Some(variables) = variables {
                return format!("{{ {} }}", variables.join(", "));
            }

            let items: Vec<String> = items.iter().map(|item| flow(key, item)).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Map(entries) => {
            let pairs: Vec<String> =
                entries.iter().map(|entry| pair(&entry.key, &flow(&entry.key, &entry.value))).collect();
            format!("{{ {} }}", pairs.join(", "))
        }
    }
}

/// Converts Compose's `NAME=value` or Kubernetes's `{ name, value }` to an entry of `env`.
fn variable(item: &Node) -> Option<String> {
    if let Some(scalar) = item.scalar() {
        let (name, text) = scalar.text.split_once('=')?;
        let value = Node::new(item.span, Value::Scalar(Scalar { text: text.to_owned(), plain: false }));
        return Some(pair(name, &flow(name, &value)));
    }

    // Without a `value`, it refers to a secret of that system.
    let name = &item.get("name")?.scalar()?.text;
    let value = item.get("value").map_or_else(|| double_quote(SECRET), |value| flow(name, value));
    Some(pair(name, &value))
}

fn pair(key: &str, value: &str) -> String {
    if is_env_name(key) { format!("{key}: {value}") } else { format!("{}: {value}", double_quote(key)) }
}

/// Estimates the length of a value's YAML, in bytes.
fn size(node: &Node) -> u64 {
    const PUNCTUATION_BYTES_PER_VALUE: u64 = 4;

    node.bytes + PUNCTUATION_BYTES_PER_VALUE * node.nodes
}

#[cfg(test)]
mod tests {
    use crate::{Parsed, Report};

    fn parse(body: &str) -> Result<Parsed, Report> {
        crate::parse(format!("apiVersion: berth/v1\nkind: Job\nname: j\n{body}\n").as_bytes(), "job.yaml")
    }

    /// Returns the fields that the only diagnostic of a spec suggests.
    fn suggested(body: &str) -> String {
        let report = parse(body).unwrap_err();
        let [diagnostic] = &report.diagnostics[..] else { panic!("{}", report.render(false)) };
        let help = diagnostic.help.as_deref().unwrap();
        help.split('`').skip(1).step_by(2).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn suggested_yaml_is_the_spec_that_was_meant() {
        let task = |fields: &str| format!("tasks: [{{ name: main, {fields} }}]");
        for (written, meant) in [
            ("command: ./backup.sh --all", "exec: { command: [./backup.sh, --all] }"),
            (
                "run: 'ls ${HOME} > ${run.dir}/a'",
                "exec: { command: [/bin/sh, -c, 'ls $${HOME} > ${run.dir}/a'] }",
            ),
            ("script: [make, make test]", "exec: { command: [/bin/sh, -c, 'make && make test'] }"),
            ("cmd: 'load  --to=${run.dir}/a'", "exec: { command: [load, '--to=${run.dir}/a'] }"),
            ("cmd: 'x ${f%.gz} $${g}'", "exec: { command: [/bin/sh, -c, 'x $${f%.gz} $${g}'] }"),
            ("cmd: a; b\nargs: [c d]", r#"exec: { command: [/bin/sh, -c, 'a; b "$@"', sh, c d] }"#),
            ("cmd: a\nargs: $B", "exec: { command: [/bin/sh, -c, 'a $B'] }"),
            ("cmd: [a]\nargs: $B", r#"exec: { command: [/bin/sh, -c, '"$@" $B', sh, a] }"#),
            ("exec: sleep 5", "exec: { command: [sleep, 5] }"),
            ("image: alpine:3.20", "container: { image: 'alpine:3.20' }"),
            ("args: [5]\ncommand: [sleep]\nimage: i", "container: { image: i, command: [sleep, 5] }"),
            ("docker: { image: i, cmd: a b }", "container: { image: i, command: [a, b] }"),
            (
                "cmd: x\nretries: 2\nretry_delay: 1m\ncpus: 2\nmemory: 1Gi",
                "exec: { command: [x] }, retry: { max_attempts: 3, backoff: { initial: 1m } }, \
                 resources: { cpu: 2, memory: 1Gi }",
            ),
            (
                "cmd: x\nenvironment: [A=1, { name: DB_PASSWORD, value: hunter2 }]",
                "exec: { command: [x] }, env: { A: 1, DB_PASSWORD: '${secrets.NAME}' }",
            ),
        ] {
            let meant = parse(&task(meant)).unwrap().job;
            assert_eq!(parse(&suggested(written)).unwrap().job, meant, "{written}");

            let in_task = suggested(&task(&written.replace('\n', ", ")));
            assert_eq!(parse(&task(&in_task)).unwrap().job, meant, "{written}");
        }
    }

    #[test]
    fn large_values_are_not_repeated() {
        let text = parse(&format!("command: {}", "x".repeat(5_000))).unwrap_err().render(false);
        assert!(text.len() < 2_000 && text.contains("`tasks.exec.command`"), "{text}");
    }
}
