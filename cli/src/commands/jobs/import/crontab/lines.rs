//! Reads a crontab as cron does.

use std::collections::BTreeSet;

use crate::commands::jobs::import::draft::{NOTIFY, USER};

/// What a crontab says.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) entries: Vec<Entry>,
    pub(super) left_out: Vec<LeftOut>,
}

/// A line with a command.
#[derive(Debug)]
pub(super) struct Entry {
    /// The number of the line, from 1.
    pub(super) line: usize,
    /// The line as it is written.
    pub(super) text: String,
    /// The time, as a cron expression that means the same in a spec.
    pub(super) cron: String,
    /// The time zone that the crontab names for this line.
    pub(super) timezone: Option<String>,
    pub(super) shell: String,
    pub(super) command: String,
}

/// Something in a crontab that specs do not have.
#[derive(Debug)]
pub(super) struct LeftOut {
    /// The number of the line, from 1.
    pub(super) line: usize,
    pub(super) what: String,
    /// The reason, and a way out.
    pub(super) why: String,
}

const VARIABLE: &str =
    "the value may be a secret, and many people can read a spec: write what a task needs in its `env`";
const REBOOT: &str = "no schedule follows the start of a machine: use a service of its init system";
const INPUT: &str = "cron passes the text after `%` to the command as input, and tasks have no input: write \
`printf '%s\\n' TEXT | COMMAND` in a spec, or `\\%` in the crontab if a plain `%` is meant";
const UNCLEAR: &str = "a line needs five fields or a word such as `@daily` for the time, and then a command";

/// Reads the lines. With `has_users`, a user stands before each command.
pub(super) fn read(text: &str, has_users: bool) -> Contents {
    let mut contents = Contents::default();
    let mut shell = "/bin/sh";
    let mut timezone = None;
    let mut users = BTreeSet::new();
    for (line, text) in (1..).zip(text.lines().map(str::trim)) {
        if text.is_empty() || text.starts_with('#') {
            continue;
        }
        let mut leave_out = |what: &str, why: &str| {
            contents.left_out.push(LeftOut { line, what: what.to_owned(), why: why.to_owned() });
        };
        match variable(text) {
            Some(("SHELL", value)) => shell = value,
            Some(("CRON_TZ", value)) => timezone = Some(value).filter(|value| !value.is_empty()),
            Some((name @ "MAILTO", _)) => leave_out(name, NOTIFY),
            Some((name, _)) => leave_out(name, VARIABLE),
            None => {
                let Some((cron, user, command)) = split(text, has_users) else {
                    leave_out(text, UNCLEAR);
                    continue;
                };
                if cron == "@reboot" {
                    leave_out(text, REBOOT);
                    continue;
                }
                let Some(command) = without_input(command) else {
                    leave_out(text, INPUT);
                    continue;
                };
                if let Some(user) = user.filter(|user| users.insert(*user)) {
                    leave_out(&format!("user {user}"), USER);
                }
                contents.entries.push(Entry {
                    line,
                    text: text.to_owned(),
                    cron,
                    timezone: timezone.map(str::to_owned),
                    shell: shell.to_owned(),
                    command,
                });
            }
        }
    }
    contents
}

/// True if a user stands before the commands. Crontabs of the system name `root`, which is no command.
pub(super) fn names_root(text: &str) -> bool {
    text.lines().filter_map(|line| split(line.trim(), true)).any(|(_, user, _)| user == Some("root"))
}

/// The name and value of a line that sets a variable.
fn variable(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once('=')?;
    let name = unquoted(name.trim());
    (!name.contains(char::is_whitespace)).then(|| (name, unquoted(value.trim())))
}

fn unquoted(text: &str) -> &str {
    let inside = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    inside('"').or_else(|| inside('\'')).unwrap_or(text)
}

/// Splits a line into time, user and command.
fn split(text: &str, has_user: bool) -> Option<(String, Option<&str>, &str)> {
    let (cron, rest) = if text.starts_with('@') {
        let (word, rest) = split_word(text)?;
        (word.to_owned(), rest)
    } else {
        let mut fields = [""; 5];
        let mut rest = text;
        for field in &mut fields {
            (*field, rest) = split_word(rest)?;
        }
        (expression(fields), rest)
    };
    if !has_user {
        return Some((cron, None, rest));
    }
    let (user, command) = split_word(rest)?;
    Some((cron, Some(user), command))
}

/// Splits off the first word. `None` if nothing follows it.
fn split_word(text: &str) -> Option<(&str, &str)> {
    let (word, rest) = text.split_once(char::is_whitespace)?;
    Some((word, rest.trim_start()))
}

/// Cron wants both day fields to match if one of them begins with `*`. A spec says this with a plus.
fn expression([minute, hour, day, month, weekday]: [&str; 5]) -> String {
    let is_restricted = day != "*" && weekday != "*";
    let plus = if is_restricted && (day.starts_with('*') || weekday.starts_with('*')) { "+" } else { "" };
    format!("{minute} {hour} {day} {month} {plus}{weekday}")
}

/// The command as the shell gets it. `None` if the line also has input for it.
fn without_input(command: &str) -> Option<String> {
    let has_input = command.replace("\\%", "").contains('%');
    (!has_input).then(|| command.replace("\\%", "%"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_keeps_its_time_and_its_command() {
        for (line, cron, command) in [
            ("0 2 * * * backup --all", "0 2 * * *", "backup --all"),
            (" 5\t4 * *  sun \techo  'a  b'", "5 4 * * sun", "echo  'a  b'"),
            ("@daily date +\\%F >> days", "@daily", "date +%F >> days"),
            ("* * * * * A=b run", "* * * * *", "A=b run"),
            ("0 3 1,15 * 5 either", "0 3 1,15 * 5", "either"),
            ("0 3 */2 * 5 both", "0 3 */2 * +5", "both"),
        ] {
            let contents = read(line, false);
            let [entry] = &contents.entries[..] else { panic!("{line}: {contents:?}") };
            assert_eq!((entry.cron.as_str(), entry.command.as_str()), (cron, command), "{line}");
            assert!(contents.left_out.is_empty(), "{line}");
        }
    }

    #[test]
    fn shell_and_time_zone_hold_for_the_lines_after_them() {
        let text = "@daily a\nSHELL = \"/bin/bash\"\nCRON_TZ=Asia/Tokyo\n@daily b\nCRON_TZ=\n@daily c\n";
        let entries = read(text, false).entries;
        let found: Vec<_> =
            entries.iter().map(|entry| (entry.shell.as_str(), entry.timezone.as_deref())).collect();
        assert_eq!(found, [("/bin/sh", None), ("/bin/bash", Some("Asia/Tokyo")), ("/bin/bash", None)]);
    }

    #[test]
    fn what_specs_do_not_have_is_left_out_with_the_reason() {
        for (line, what, why) in [
            ("MAILTO=ops@example.com", "MAILTO", NOTIFY),
            ("DB_PASSWORD='hunter2'", "DB_PASSWORD", VARIABLE),
            ("@reboot start", "@reboot start", REBOOT),
            ("@daily mail -s a ops%Hello", "@daily mail -s a ops%Hello", INPUT),
            ("0 2 * * *", "0 2 * * *", UNCLEAR),
        ] {
            let Contents { entries, left_out } = read(&format!("# a comment\n\n{line}\n"), false);
            let found: Vec<_> =
                left_out.iter().map(|left| (left.line, left.what.as_str(), left.why.as_str())).collect();
            assert_eq!(found, [(3, what, why)]);
            assert!(entries.is_empty(), "{line}");
        }
    }

    #[test]
    fn a_user_before_the_command_is_listed_once() {
        let text = "17 * * * * root\tcd / && tidy\n@daily www-data sweep\n@weekly root wash\n";
        assert!(names_root(text) && !names_root("@daily sweep root\n"));
        let Contents { entries, left_out } = read(text, true);
        let commands: Vec<&str> = entries.iter().map(|entry| entry.command.as_str()).collect();
        assert_eq!(commands, ["cd / && tidy", "sweep", "wash"]);
        let left_out: Vec<&str> = left_out.iter().map(|left| left.what.as_str()).collect();
        assert_eq!(left_out, ["user root", "user www-data"]);
    }
}
