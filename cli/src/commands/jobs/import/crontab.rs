//! Converts each entry of a crontab to a job, following crontab(5) of Vixie cron and cronie.
//!
//! Each entry becomes a `Draft`: the fields of a job spec as JSON, plus a list of what would behave
//! differently. Cron runs a command directly on the host, whereas a task runs in a sandbox on any node, so
//! `differences` scans the command for what it would miss there. An `Unsupported::new` item must be resolved
//! by the user before the spec can be applied, and an `Unsupported::note` only informs.

mod lines;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use clap::Args;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use self::lines::{Entry, Line};
use super::draft::{Draft, EMAIL, NO_FIELD, USER, Unsupported, literal, with_setup};
use super::files::Files;
use super::host;
use super::job_name::{self, WRAPPERS};
use super::shell::{Script, file_name};
use crate::commands::jobs::schedule::invalid_schedule;
use crate::failure::Failure;
use crate::spec_file::STDIN;

/// Shell commands that take operands and are not programs on the `PATH`.
#[rustfmt::skip]
const BUILTINS: [&str; 16] = [
    "case", "cd", "command", "eval", "exec", "export", "for", "if", "set", "source", "time", "trap", "ulimit",
    "umask", "until", "while",
];
/// Common accounts that are not also the names of programs.
const ACCOUNTS: [&str; 7] = ["admin", "apache", "ec2-user", "nobody", "pi", "ubuntu", "www-data"];
const USER_COLUMN: &str =
    "it may be a user name rather than a program; if so, import the file with --user-column";
const START_DIR: &str = "cron starts commands in the user's home directory, but a task starts in an empty one; \
    use an absolute path or `cd`";
const BACKGROUND: &str = "a task's processes are killed when its command exits; remove the `&`";
const LOCK: &str = "runs do not share lock files; limit concurrent runs with `concurrency`";
const NOT_A_COMMAND: &str =
    "expected a command; cron's own options and a sixth schedule field are not converted";
const BACKSLASHES: &str = "some versions of cron reduce it to one backslash; check the command";

#[derive(Debug, Args)]
pub(crate) struct Crontab {
    #[command(flatten)]
    pub(super) files: Files,
    /// Time zone of the crontab (e.g. Europe/Berlin) [default: this host's time zone]
    #[arg(long, value_name = "ZONE")]
    timezone: Option<String>,
    /// Expect a user name before each command (usually detected automatically)
    #[arg(long)]
    user_column: bool,
}

impl Crontab {
    pub(super) fn drafts(&self, text: &str) -> Result<Vec<Draft>, Failure> {
        let zone = self.zone()?;
        let path = Path::new(&self.files.file);
        let is_system_crontab =
            path == Path::new("/etc/crontab") || path.parent().is_some_and(|dir| dir.ends_with("cron.d"));
        let has_users = self.user_column || is_system_crontab || lines::has_root_user(text);

        // A file has the user column in every entry or in none, so one entry that seems to have it casts doubt on all.
        let mut entries = lines::read(text, has_users).filter_map(|line| line.entry.ok());
        let may_have_users = !has_users && entries.any(|entry| seems_to_start_with_user(&entry));

        let file = (self.files.file != STDIN).then(|| file_name(&self.files.file));
        let mut names = BTreeSet::new();
        let draft = |Line { number, entry }| {
            let script = Script::scan(entry.as_ref().map_or("", |entry: &Entry<'_>| &entry.command));
            let name = job_name::choose(file, &script, number, &names);
            names.insert(name.clone());

            let mut unsupported = Vec::new();
            let fields = match entry {
                Ok(entry) => {
                    unsupported = differences(&entry, &script, may_have_users);
                    Ok(fields(&entry, &name, &zone, &mut unsupported))
                }
                Err(reason) => Err(reason.to_owned()),
            };
            Draft { source: format!("line {number}"), name, fields, unsupported }
        };
        Ok(lines::read(text, has_users).map(draft).collect())
    }

    /// The time zone of the host that ran the crontab.
    fn zone(&self) -> Result<String, Failure> {
        let system_zone = || TimeZone::try_system().ok()?.iana_name().map(str::to_owned);
        let name = self.timezone.clone().or_else(system_zone).ok_or_else(|| {
            Failure::usage("cannot determine this host's time zone")
                .help("specify the crontab's time zone, such as --timezone Europe/Berlin")
        })?;
        berth_calendar::time_zone(&name).map_err(|diagnostic| invalid_schedule(vec![diagnostic]))?;
        Ok(name)
    }
}

/// Builds a job with cron's semantics: runs may overlap, and scheduled times missed during downtime are
/// skipped.
fn fields(entry: &Entry<'_>, task: &str, zone: &str, unsupported: &mut Vec<Unsupported>) -> Value {
    let mut env: BTreeMap<&str, String> =
        entry.env.iter().map(|(name, value)| (*name, literal(value))).collect();
    // Commands such as `date` use the host's time zone, which the node may not share.
    env.entry("TZ").or_insert_with(|| zone.to_owned());

    let delay = entry.variable("RANDOM_DELAY").map(str::parse::<u32>);
    if matches!(delay, Some(Err(_))) {
        let reason = "expected a number of minutes; set `schedule.jitter`";
        unsupported.push(Unsupported::new("RANDOM_DELAY", reason));
    }

    let schedule = json!({
        "cron": entry.cron,
        "timezone": entry.variable("CRON_TZ").unwrap_or(zone),
        "jitter": delay.and_then(Result::ok).map(|minutes| format!("{minutes}m")),
        "catch_up": "skip",
    });
    let files =
        entry.input.as_ref().map(|input| json!({ "stdin": { "text": literal(input), "executable": false } }));

    json!({
        "schedule": schedule,
        "owner": entry.variable("MAILTO"),
        "concurrency": "unlimited",
        "notify": (entry.env.get("MAILTO") == Some(&"")).then(|| json!([])),
        "tasks": [{ "name": task, "exec": { "command": command(entry) }, "env": env, "files": files }],
    })
}

/// The entry's command line. If the entry has input or a `HOME`, an outer shell sets those up first.
fn command(entry: &Entry<'_>) -> Vec<String> {
    let mut setup = Vec::new();
    if entry.input.is_some() {
        setup.push("exec < stdin".to_owned());
    }
    if entry.variable("HOME").is_some() {
        setup.push("cd \"$HOME\"".to_owned());
    }

    let shell = entry.variable("SHELL").unwrap_or(lines::DEFAULT_SHELL);
    with_setup(&setup, &[shell, "-c", entry.command.as_str()].map(str::to_owned))
}

/// Reports what the entry relies on that a task does not have. With `may_have_users`, the file may have a user
/// column that was not parsed as one.
fn differences(entry: &Entry<'_>, script: &Script, may_have_users: bool) -> Vec<Unsupported> {
    let mut found = script.unset_variables(|name| name == "TZ" || entry.env.contains_key(name));
    let mut report = |what: &str, reason: &str| found.push(Unsupported::new(what, reason));

    let first = entry.command.split_whitespace().next().unwrap_or_default();
    match entry.user {
        Some(user) => report(&format!("user {user}"), USER),
        None if may_have_users && can_start_with_user(entry) => report(first, USER_COLUMN),
        None => {}
    }
    let is_schedule_field = first.chars().all(|c| c.is_ascii_digit() || "*?/,-".contains(c));
    if first.starts_with('-') || is_schedule_field {
        report(first, NOT_A_COMMAND);
    }

    for name in ["MLS_LEVEL", "CRON_WITHIN"] {
        if entry.variable(name).is_some() {
            report(name, NO_FIELD);
        }
    }

    // If the crontab sets `HOME`, the task changes to it first, so relative paths keep their meaning.
    if entry.variable("HOME").is_none()
        && let Some(path) = script.relative_path()
    {
        report(&format!("the path {path}"), START_DIR);
    }
    if script.leaves_processes() {
        report("&", BACKGROUND);
    }
    if entry.command.contains("\\\\") {
        report("\\\\", BACKSLASHES);
    }

    for program in script.commands.iter().flat_map(|command| command.argv()).map(|word| file_name(word)) {
        if ["flock", "lockf", "lockrun", "run-one", "setlock"].contains(&program) {
            report(program, LOCK);
        }
    }
    found.extend(host::dependencies(script, &entry.env));

    if entry.variable("MAILTO").is_some() {
        found.push(Unsupported::note("MAILTO", EMAIL));
    }
    if entry.input.is_some() {
        found.push(Unsupported::note("%", "as in cron, the text after it is the command's input"));
    }
    found
}

/// Returns true if the command's first word can be the name of a user, and another word follows.
fn can_start_with_user(entry: &Entry<'_>) -> bool {
    let Some((first, _)) = entry.command.split_once(char::is_whitespace) else { return false };
    let is_name = first.starts_with(|c: char| c.is_alphabetic() || c == '_')
        && first.chars().all(|c| c.is_alphanumeric() || "_-.".contains(c));
    is_name && !BUILTINS.contains(&first)
}

/// Guesses whether the command really starts with the user column of a system crontab, as in
/// `backup /usr/bin/dump`.
///
/// It is not enough that the first word is no program on this host, because the crontab may come from another
/// one. Unless that word is a well-known account, the second word must also look like the start of a command.
fn seems_to_start_with_user(entry: &Entry<'_>) -> bool {
    let mut words = entry.command.split_whitespace();
    let (Some(first), Some(second)) = (words.next(), words.next()) else { return false };
    if ACCOUNTS.contains(&first) {
        return true;
    }

    let is_wrapper =
        |word: &str| WRAPPERS.contains(&word.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'));
    let path = entry.variable("PATH").unwrap_or_default();
    let is_program = is_wrapper(first)
        || BUILTINS.contains(&first)
        || path.split(':').any(|dir| Path::new(dir).join(first).is_file());
    let is_name = first.starts_with(char::is_lowercase)
        && first.chars().all(|c| c.is_alphanumeric() || "_-".contains(c));
    if is_program || !is_name {
        return false;
    }

    // A file such as `/usr/local/bin/report.lua` is more likely the script of an interpreter.
    let is_binary =
        second.starts_with(['/', '$']) && second.contains("bin/") && !file_name(second).contains('.');
    is_binary
        || second.ends_with(".sh")
        || ["[", "bash", "cd", "if", "php", "python3", "sh"].contains(&second)
}
