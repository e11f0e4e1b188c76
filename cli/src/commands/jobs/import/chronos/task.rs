//! Converts what a Chronos job runs to a task, using the Chronos defaults for omitted fields.
//!
//! Chronos is a job scheduler for Mesos. Its job and the resulting task of a Berth spec are both JSON values.
//! The accessors (`text`, `flag`, `number`, `translate` and `take_if_equal`) *remove* what they read from
//! `job`, and the importer afterward reports every remaining field as not converted. A call whose result is
//! ignored thus marks a field as handled. `literal` escapes text that Berth would otherwise expand as a
//! template.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::commands::jobs::import::draft::{DOWNLOAD, NETWORK, Unsupported, literal, variables, with_setup};
use crate::commands::jobs::import::fields::{
    boolean, flag, may_hold_credentials, number, scalar, take_if_equal, text, translate,
};
use crate::commands::jobs::import::host;
use crate::commands::jobs::import::job_name::sanitize;
use crate::commands::jobs::import::shell::{Script, file_name};

const SANDBOX_VARIABLE: &str = "MESOS_SANDBOX";
const FETCHED: &str =
    "each attempt downloads them with the node's curl; to verify a checksum, use `files` instead";

/// Returns the task for a job, and adds what cannot be converted to `unsupported`.
pub(super) fn convert(
    job: &mut Value,
    name: &str,
    unsupported: &mut Vec<Unsupported>,
) -> Result<Value, String> {
    let command = text(job, "/command");
    let image = text(job, "/container/image");
    if command.is_none() && image.is_none() {
        return Err("the job has neither a `command` nor a `container`".to_owned());
    }
    if command.as_deref().is_some_and(is_url) {
        unsupported.push(Unsupported::new("the URL in `command`", DOWNLOAD));
    }

    let command = Command::take(job, command)?;
    let script = Script::scan(&command.line);
    let mentioned = variables(&command.line);

    // If a variable is listed twice, Chronos uses the first value.
    let pairs = translate(job, "environmentVariables", |pair| {
        Some((scalar(&pair["name"])?, scalar(&pair["value"])?))
    });
    let given: BTreeMap<&str, &str> =
        pairs.iter().rev().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let mut env: BTreeMap<&str, String> = given.iter().map(|(name, value)| (*name, literal(value))).collect();
    for (variable, value) in provided_variables(job, name) {
        if mentioned.contains(variable) {
            env.insert(variable, value);
        }
    }

    let mut task = settings(job, name);
    task["env"] = json!(env);

    let Some(image) = image else {
        // Without a container, the command ran directly on the Mesos agent's host, with its files and
        // variables. Report those that it seems to use, because a Berth task runs in a sandbox.
        unsupported.extend(host::dependencies(&script, &given));
        unsupported.extend(script.unset_variables(|name| name == SANDBOX_VARIABLE || env.contains_key(name)));

        let mut setup = take_downloads(job, unsupported);
        if mentioned.contains(SANDBOX_VARIABLE) {
            setup.push(format!("export {SANDBOX_VARIABLE}=\"$PWD\""));
        }
        task["exec"] = json!({ "command": with_setup(&setup, &command.words) });
        return Ok(task);
    };

    // In a container, report only the missing variables of Chronos and Mesos. Any other may be set by the
    // image.
    let is_from_mesos = |name: &str| name.starts_with("CHRONOS_") || name.starts_with("MESOS_");
    unsupported.extend(script.unset_variables(|name| !is_from_mesos(name) || env.contains_key(name)));

    if job["container"]["network"].is_null() {
        unsupported.push(Unsupported::note("host network", NETWORK));
        unsupported.extend(host::network_dependency(&script, &given));
    } else if take_if_equal(job, "/container/network", "host") {
        unsupported.push(Unsupported::note("host network", "the node's policy must allow it"));
        task["network"] = json!("host");
    }
    take_container_defaults(job);

    task["container"] = container(&image, &command);
    Ok(task)
}

/// What a job runs.
struct Command {
    /// The program and its arguments.
    words: Vec<String>,
    /// The command as a line of shell code.
    line: String,
    /// True if `words` starts a shell that runs `line`.
    has_shell: bool,
}

impl Command {
    /// Combines a job's `command` with its `shell` and `arguments` fields.
    fn take(job: &mut Value, command: Option<String>) -> Result<Command, String> {
        let wants_shell = flag(job, "/shell").unwrap_or(true);
        if wants_shell && let Some(line) = &command {
            let words = vec!["/bin/sh".to_owned(), "-c".to_owned(), line.clone()];
            return Ok(Command { words, line: line.clone(), has_shell: true });
        }

        let mut words = Vec::from_iter(command);
        words.extend(translate(job, "arguments", scalar));
        let line = shlex::try_join(words.iter().map(String::as_str)).map_err(|error| error.to_string())?;
        Ok(Command { words, line, has_shell: false })
    }
}

/// Returns the shell commands that download a job's files.
fn take_downloads(job: &mut Value, unsupported: &mut Vec<Unsupported>) -> Vec<String> {
    let mut commands = translate(job, "fetch", download);
    commands.extend(translate(job, "uris", download));
    if !commands.is_empty() {
        unsupported.push(Unsupported::note("URIs", FETCHED));
    }
    commands
}

/// Returns a task's `container` section. A shell replaces the image's entrypoint.
fn container(image: &str, command: &Command) -> Value {
    // Early versions of Mesos named images by URL.
    let image = literal(image.trim_start_matches("docker://").trim_start_matches('/'));

    let mut words: Vec<String> = command.words.iter().map(|word| literal(word)).collect();
    let entrypoint = if command.has_shell { Some([words.remove(0)]) } else { None };
    let command = if words.is_empty() { None } else { Some(words) };
    json!({ "image": image, "entrypoint": entrypoint, "command": command })
}

/// Converts the fields that do not depend on the executor.
fn settings(job: &mut Value, name: &str) -> Value {
    let mut amount = |pointer: &str| number::<f64>(job, pointer).filter(|amount| *amount > 0.0);
    let millicores = (amount("/cpus").unwrap_or(0.1) * 1000.0).max(1.0);
    let mebibytes = amount("/mem").unwrap_or(128.0).ceil();
    let timeout = amount("/maxCompletionTime").map(|seconds| format!("{seconds:.0}s"));

    let gpus = number::<u32>(job, "/gpus").filter(|count| *count > 0);
    let retries = number::<u32>(job, "/retries").unwrap_or(2);
    let constraints = translate(job, "constraints", constraint).concat();
    json!({
        "name": sanitize(name),
        "resources": { "cpu": format!("{millicores:.0}m"), "memory": format!("{mebibytes:.0}Mi"), "gpu": gpus },
        "constraints": (!constraints.is_empty()).then_some(constraints),
        "timeout": timeout,
        "retry": { "max_attempts": retries.saturating_add(1), "backoff": { "initial": "1m", "factor": 1 } },
    })
}

/// Marks as handled the settings that match Berth's defaults for a container: pulling the current image,
/// running as the image's user, and a private network.
fn take_container_defaults(job: &mut Value) {
    flag(job, "/container/forcePullImage");
    take_if_equal(job, "/container/type", "docker");
    take_if_equal(job, "/container/type", "mesos");
    take_if_equal(job, "/container/network", "bridge");

    // Chronos lists this user for every job that names none.
    take_if_equal(job, "/runAsUser", "root");
}

/// Returns the variables that Chronos sets and that have an equivalent, as templates.
fn provided_variables(job: &Value, name: &str) -> [(&'static str, String); 5] {
    const TASK_ID: &str = "${run.id}-${attempt}";
    [
        ("CHRONOS_JOB_NAME", literal(name)),
        ("CHRONOS_JOB_OWNER", literal(job["owner"].as_str().unwrap_or_default())),
        ("HOST", "${node.name}".to_owned()),
        ("MESOS_TASK_ID", TASK_ID.to_owned()),
        ("mesos_task_id", TASK_ID.to_owned()),
    ]
}

/// Returns the shell command that does what the Mesos fetcher does for an item of `uris` or `fetch`.
fn download(item: &Value) -> Option<String> {
    const TARBALLS: [&str; 7] = [".tar", ".tar.bz2", ".tar.gz", ".tar.xz", ".tbz2", ".tgz", ".txz"];

    let uri = item.as_str().or(item["uri"].as_str())?;
    let name = item["output_file"].as_str().filter(|name| !name.is_empty()).unwrap_or(file_name(uri));
    if !is_url(uri) || may_hold_credentials(uri) || name.is_empty() {
        return None;
    }

    let path = shlex::try_quote(&format!("./{name}")).ok()?.into_owned();
    let fetch = format!("curl -fsSL --create-dirs -o {path} {}", shlex::try_quote(uri).ok()?);
    let extracts = boolean(&item["extract"]).unwrap_or(true);
    let program = if boolean(&item["executable"]) == Some(true) {
        "chmod +x"
    } else if extracts && TARBALLS.iter().any(|suffix| name.ends_with(suffix)) {
        "tar -xf"
    } else if extracts && name.ends_with(".zip") {
        "unzip -oq"
    } else if extracts && name.ends_with(".gz") {
        "gzip -dk"
    } else {
        return Some(fetch);
    };
    Some(format!("{fetch} && {program} {path}"))
}

fn is_url(text: &str) -> bool {
    ["http://", "https://", "ftp://", "ftps://"].iter().any(|scheme| text.starts_with(scheme))
}

/// Converts a placement constraint. For example, `["rack", "LIKE", "a|b"]` becomes `rack in (a, b)`. Returns
/// `None` for an unknown operator, or a regular expression that is more than a list of alternatives.
fn constraint(parts: &Value) -> Option<Vec<String>> {
    let attribute = if parts[0] == "hostname" { "name" } else { parts[0].as_str()? };
    let value = scalar(&parts[2])?;

    // In a host name or an address, a dot is meant literally even if it is not escaped.
    let unescaped = value.replace("\\.", ".");
    let names: Vec<&str> =
        unescaped.trim_start_matches(['^', '(']).trim_end_matches(['$', ')']).split('|').collect();
    let is_word =
        |word: &str| !word.is_empty() && word.chars().all(|c| c.is_alphanumeric() || "_-".contains(c));
    let is_list = names.iter().flat_map(|name| name.split('.')).all(is_word);

    match parts[1].as_str()? {
        "EQUALS" => Some(vec![format!("{attribute} == {value}")]),
        "LIKE" if is_list => Some(vec![format!("{attribute} in ({})", names.join(", "))]),
        "UNLIKE" if is_list => Some(names.iter().map(|name| format!("{attribute} != {name}")).collect()),
        _ => None,
    }
}
