//! Makes names for jobs from their commands, or from the names that they had.

use std::collections::BTreeSet;

use berth_types::name::{NAME_MAX, Named};

/// Commands that prepare for the one after them.
const PREPARATIONS: [&str; 6] = ["cd", "test", "[", "export", "set", "sleep"];
/// Programs that run the script after them.
const INTERPRETERS: [&str; 8] = ["sh", "bash", "python", "python3", "perl", "php", "ruby", "node"];
/// The name if the command gives none.
const UNKNOWN: &str = "job";
/// The room for a number at the end of a name.
const NUMBER_MAX: usize = 10;

/// Names a job after the program or script that it runs. If that name is taken, a number follows it, `number` or a
/// greater one.
pub(super) fn choose(command: &str, mut number: usize, taken: &BTreeSet<String>) -> String {
    let commands = command.split(['&', '|', ';', '(', ')', '{', '}']);
    let program = commands.filter_map(program).find(|program| !PREPARATIONS.contains(program));
    let base =
        legal(program.and_then(|file| file.split('.').next()).unwrap_or_default(), NAME_MAX - NUMBER_MAX);
    let mut name = base.clone();
    while taken.contains(&name) {
        name = format!("{base}-{number}");
        number += 1;
    }
    name
}

/// The name of the file that a simple command runs.
fn program(command: &str) -> Option<&str> {
    let mut files = command.split_whitespace().filter_map(|word| word.rsplit('/').next());
    let is_program = |file: &&str| {
        !file.is_empty() && !file.starts_with('-') && !file.contains('=') && !INTERPRETERS.contains(file)
    };
    files.find(is_program)
}

/// The nearest name that a spec allows.
pub(super) fn adapt(name: &str) -> String {
    legal(name, NAME_MAX)
}

fn legal(text: &str, length_max: usize) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' };
    let name: String = text.to_lowercase().chars().map(plain).take(length_max).collect();
    let name = name.trim_matches(['-', '_']);
    if Named::Ours.fits(name) { name } else { UNKNOWN }.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_named_after_what_it_runs() {
        for (command, name) in [
            ("/usr/local/bin/Backup.sh --all > /dev/null 2>&1", "backup"),
            ("test -x /usr/sbin/anacron || { cd / && run-parts --report /etc/cron.daily; }", "run-parts"),
            ("LANG=C /usr/bin/python3 -u /opt/etl/load.py", "load"),
            ("(cd /srv/app && ./tidy)", "tidy"),
            ("'…'", "job"),
        ] {
            assert_eq!(choose(command, 1, &BTreeSet::new()), name, "{command}");
        }
    }

    #[test]
    fn no_two_jobs_have_the_same_name() {
        let taken = ["sweep", "sweep-7"].map(str::to_owned).into();
        assert_eq!(choose("sweep", 7, &taken), "sweep-8");
        let long = "x".repeat(100);
        let taken = [choose(&long, 1, &taken)].into();
        assert!(Named::Ours.fits(&choose(&long, 87_000, &taken)));
    }
}
