//! Derives valid job names from commands or from the source scheduler's names.
//!
//! A crontab entry has no name, so the importer names it after its main program. For example,
//! `cd /srv && nice python3 report.py` in the file `daily` becomes `daily-report`: `cd` only sets things up,
//! and `nice` and `python3` only run something else.

use std::collections::BTreeSet;

use berth_types::name::{NAME_MAX, NameKind};

use super::shell::{Command, Script, file_name};

/// Commands that prepare for the main command of a line, or that feed it.
#[rustfmt::skip]
const SETUP_COMMANDS: [&str; 17] = [
    ".", "[", "[[", "cat", "cd", "command", "echo", "exit", "export", "for", "set", "sleep", "source", "test",
    "true", "ulimit", "umask",
];
/// Programs that run another program or a script. The job is named after that instead.
#[rustfmt::skip]
pub(super) const WRAPPERS: [&str; 24] = [
    "bash", "chronic", "cronic", "dash", "env", "exec", "flock", "ionice", "ksh", "nice", "node", "nohup", "perl",
    "php", "python", "python3", "ruby", "run-one", "runuser", "sh", "sudo", "time", "timeout", "zsh",
];
/// Used when no name can be derived from the command.
const FALLBACK_NAME: &str = "job";
/// Number of characters in a job name that are reserved for a numeric suffix.
const SUFFIX_LEN: usize = 10;

/// Names a job after the `file` that defines it, if any, and the program or script that it runs. If that name
/// is taken, appends the first free number starting at `number`.
pub(super) fn choose(
    file: Option<&str>,
    script: &Script,
    mut number: usize,
    taken: &BTreeSet<String>,
) -> String {
    let commands =
        script.commands.iter().filter(|command| !command.is_substitution && command.inner_script().is_none());
    let programs: Vec<&str> = commands.filter_map(program).collect();
    let program = programs.iter().find(|program| !SETUP_COMMANDS.contains(program)).or(programs.last());
    let program = sanitize(program.and_then(|file| file.split('.').next()).unwrap_or_default());

    let base = match file.map(sanitize) {
        Some(file) if file != program => format!("{file}-{program}"),
        _ => program,
    };
    let base = sanitize_with_limit(&base, NAME_MAX - SUFFIX_LEN);

    let mut name = base.clone();
    while taken.contains(&name) {
        name = format!("{base}-{number}");
        number += 1;
    }
    name
}

/// The file name of the program that a simple command runs.
fn program(command: &Command) -> Option<&str> {
    let mut previous = "";
    let mut expects_lock = false;
    for word in command.argv() {
        let name = file_name(word);
        let is_user = previous == "-u" && ["sudo", "runuser"].contains(&command.program());
        previous = word;

        let is_option =
            is_user || word.contains('=') || word.starts_with(|c: char| c == '-' || c.is_ascii_digit());
        if is_option || name.is_empty() {
            continue;
        }

        // The first operand of `flock` is its lock file, not a program.
        if !expects_lock && !WRAPPERS.contains(&name) {
            return Some(name);
        }
        expects_lock = name == "flock";
    }
    None
}

/// Converts `name` to the closest valid job name.
pub(super) fn sanitize(name: &str) -> String {
    sanitize_with_limit(name, NAME_MAX)
}

fn sanitize_with_limit(text: &str, length_max: usize) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' };
    let name: String = text.to_lowercase().chars().map(plain).take(length_max).collect();
    let name = name.trim_matches(['-', '_']);
    if NameKind::Object.is_valid(name) { name.to_owned() } else { FALLBACK_NAME.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_job_after_its_program() {
        for (command, name) in [
            ("/usr/local/bin/Backup.sh --all > /dev/null 2>&1", "backup"),
            ("test -x /usr/sbin/anacron || { cd / && run-parts --report /etc/cron.daily; }", "run-parts"),
            ("LANG=C /usr/bin/python3 -u /opt/etl/load.py", "load"),
            ("(cd /srv/app && ./tidy)", "tidy"),
            ("if [ -x /usr/bin/vnstat ]; then /usr/bin/vnstat -u; fi", "vnstat"),
            ("source /etc/profile; sleep $(shuf -n1 -i1-9); cat /a | ingest", "ingest"),
            ("su - app -c 'cd /srv && ./report.sh'", "report"),
            ("sudo -u app nice -n 5 flock -w 9 /run/a.lock timeout 1h rotate", "rotate"),
            ("'…'", "job"),
        ] {
            assert_eq!(choose(None, &Script::scan(command), 1, &BTreeSet::new()), name, "{command}");
        }
    }

    #[test]
    fn name_starts_with_the_file_name() {
        let name = |file| choose(Some(file), &Script::scan("certbot renew"), 1, &BTreeSet::new());
        assert_eq!(["web.daily", "certbot"].map(name), ["web-daily-certbot", "certbot"]);
    }

    #[test]
    fn names_are_unique() {
        let taken = ["sweep", "sweep-7"].map(str::to_owned).into();
        assert_eq!(choose(None, &Script::scan("sweep"), 7, &taken), "sweep-8");
        let long = Script::scan(&"x".repeat(100));
        let taken = [choose(None, &long, 1, &taken)].into();
        assert!(NameKind::Object.is_valid(&choose(None, &long, 87_000, &taken)));
    }
}
