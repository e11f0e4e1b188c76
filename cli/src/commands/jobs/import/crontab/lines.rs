//! Parses a crontab, as described in crontab(5), into the entries that the importer converts to jobs.
//!
//! A line is a comment, a `NAME=value` assignment that applies to the entries below it, or an entry of the
//! form `SCHEDULE [USER] COMMAND[%INPUT]`. Only system crontabs, such as `/etc/crontab`, have the user
//! column.

use std::collections::BTreeMap;

pub(super) const DEFAULT_SHELL: &str = "/bin/sh";
const DEFAULT_PATH: &str = "/usr/bin:/bin";
/// Every entry gets a copy of the variables, so their number and total size are limited.
const VARIABLES_MAX: usize = 100;
const VARIABLE_BYTES_MAX: usize = 16 * 1024;

const REBOOT: &str = "schedules cannot trigger on boot; run the command from your init system instead";
const MALFORMED: &str = "expected five schedule fields or a keyword such as `@daily`, followed by a command";
const TOO_LARGE: &str = "the crontab has too many variables or too large ones; move them to a script";

/// A line that is not a comment or a variable assignment.
#[derive(Debug)]
pub(super) struct Line<'a> {
    /// 1-based line number.
    pub(super) number: usize,
    /// The entry, or the reason that it cannot be converted.
    pub(super) entry: Result<Entry<'a>, &'static str>,
}

/// A scheduled command.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    /// The schedule, as an equivalent cron expression in spec syntax.
    pub(super) cron: String,
    pub(super) user: Option<&'a str>,
    pub(super) command: String,
    /// The command's standard input.
    pub(super) input: Option<String>,
    /// Cron's default variables, overlaid with those of the preceding lines.
    pub(super) env: BTreeMap<&'a str, &'a str>,
}

impl Entry<'_> {
    /// The value of a variable, unless it is unset or empty.
    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.env.get(name).copied().filter(|value| !value.is_empty())
    }
}

/// Parses a crontab. With `has_users`, each command is preceded by a user name.
pub(super) fn read(text: &str, has_users: bool) -> impl Iterator<Item = Line<'_>> {
    let mut env = BTreeMap::from([("SHELL", DEFAULT_SHELL), ("PATH", DEFAULT_PATH)]);
    let lines =
        (1..).zip(text.lines().map(str::trim)).filter(|(_, text)| !text.is_empty() && !text.starts_with('#'));
    lines.filter_map(move |(number, text)| match variable(text) {
        // Cron does not let a crontab override `LOGNAME`.
        Some(("LOGNAME", _)) => None,
        Some((name, value)) => {
            env.insert(name, value);
            None
        }
        None => Some(Line { number, entry: entry(text, has_users, &env) }),
    })
}

fn entry<'a>(
    text: &'a str,
    has_user: bool,
    env: &BTreeMap<&'a str, &'a str>,
) -> Result<Entry<'a>, &'static str> {
    // A leading `-` only turns off cron's own logging.
    let (cron, user, rest) = split(text.strip_prefix('-').unwrap_or(text), has_user).ok_or(MALFORMED)?;
    if cron == "@reboot" {
        return Err(REBOOT);
    }

    let sizes = env.iter().map(|(name, value)| name.len() + value.len());
    if env.len() > VARIABLES_MAX || sizes.sum::<usize>() > VARIABLE_BYTES_MAX {
        return Err(TOO_LARGE);
    }

    let (command, input) = split_input(rest);
    Ok(Entry { cron, user, command, input, env: env.clone() })
}

/// Returns true if `text` looks like a system crontab, that is, if an entry has `root` where the command
/// would otherwise start.
pub(super) fn has_root_user(text: &str) -> bool {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#') && variable(line).is_none());
    let has_user = true;
    lines.filter_map(|line| split(line, has_user)).any(|(_, user, _)| user == Some("root"))
}

/// Parses a variable assignment into its name and value.
fn variable(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once('=')?;
    let name = unquoted(name.trim());

    // An entry can contain `=` too, but only after the spaces of its schedule.
    if name.contains(char::is_whitespace) {
        return None;
    }
    Some((name, unquoted(value.trim())))
}

fn unquoted(text: &str) -> &str {
    let inside = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    inside('"').or_else(|| inside('\'')).unwrap_or(text)
}

/// Splits a line into schedule, user and command.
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

/// Splits off the first word. Returns `None` if nothing follows it.
fn split_word(text: &str) -> Option<(&str, &str)> {
    let (word, rest) = text.split_once(char::is_whitespace)?;
    Some((word, rest.trim_start()))
}

/// Converts crontab fields to a spec's cron expression.
///
/// If both the day of month and the weekday are restricted, cron normally fires when either matches. But if
/// one of them starts with `*`, it requires both, which specs express with a `+` before the weekday. For
/// example, `0 0 */2 * 1` means Mondays with an odd date, and becomes `0 0 */2 * +1`.
fn expression([minute, hour, day, month, weekday]: [&str; 5]) -> String {
    let is_restricted = day != "*" && weekday != "*";
    let plus = if is_restricted && (day.starts_with('*') || weekday.starts_with('*')) { "+" } else { "" };
    format!("{minute} {hour} {day} {month} {plus}{weekday}")
}

/// Splits a command from its standard input. The first unescaped `%` starts the input, and each later one is
/// a line break.
fn split_input(text: &str) -> (String, Option<String>) {
    let mut lines = String::new();
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        match next {
            '%' => lines.push('\n'),
            '\\' => match chars.next() {
                Some('%') => lines.push('%'),
                escaped => lines.extend(['\\'].into_iter().chain(escaped)),
            },
            _ => lines.push(next),
        }
    }

    let (command, input) = lines.split_once('\n').unwrap_or((&lines, ""));
    let input = (!input.is_empty()).then(|| format!("{}\n", input.strip_suffix('\n').unwrap_or(input)));
    (command.to_owned(), input)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(text: &str, has_users: bool) -> Vec<Entry<'_>> {
        read(text, has_users).map(|line| line.entry.unwrap()).collect()
    }

    #[test]
    fn parses_schedule_and_command() {
        for (line, cron, command) in [
            ("0 2 * * * backup --all", "0 2 * * *", "backup --all"),
            (" 5\t4 * *  sun \techo  'a  b'", "5 4 * * sun", "echo  'a  b'"),
            ("@daily date +\\%F >> days", "@daily", "date +%F >> days"),
            ("-0 1 * * * quiet", "0 1 * * *", "quiet"),
            ("* * * * * A=b run", "* * * * *", "A=b run"),
            ("0 3 1,15 * 5 either", "0 3 1,15 * 5", "either"),
            ("0 3 */2 * 5 both", "0 3 */2 * +5", "both"),
        ] {
            let [entry] = &entries(line, false)[..] else { panic!("{line}") };
            assert_eq!((entry.cron.as_str(), entry.command.as_str()), (cron, command), "{line}");
        }
    }

    #[test]
    fn percent_sign_starts_the_input() {
        for (text, command, input) in [
            ("mail joe%Joe,%%100\\% \\done%", "mail joe", Some("Joe,\n\n100% \\done\n")),
            ("a \\\\%b", "a \\\\", Some("b\n")),
            ("a%", "a", None),
        ] {
            assert_eq!(split_input(text), (command.to_owned(), input.map(str::to_owned)), "{text}");
        }
    }

    #[test]
    fn variables_apply_to_following_lines() {
        let text = "@daily a\nSHELL = \"/bin/bash\"\nCRON_TZ=Asia/Tokyo\n@daily b\nCRON_TZ=\n@daily c\n";
        let entries = entries(text, false);
        let found: Vec<_> =
            entries.iter().map(|entry| (entry.env["SHELL"], entry.variable("CRON_TZ"))).collect();
        assert_eq!(found, [("/bin/sh", None), ("/bin/bash", Some("Asia/Tokyo")), ("/bin/bash", None)]);
    }

    #[test]
    fn rejects_unsupported_lines_with_a_reason() {
        let text = format!("# a comment\n\n@reboot start\n0 2 * * *\nA={:20000}b\n@daily a", "a");
        let found: Vec<_> = read(&text, false).map(|line| (line.number, line.entry.unwrap_err())).collect();
        assert_eq!(found, [(3, REBOOT), (4, MALFORMED), (6, TOO_LARGE)]);
    }

    #[test]
    fn parses_the_user_column() {
        let text = "17 * * * * root\tcd / && tidy\n@daily www-data sweep\n";
        assert!(has_root_user(text) && !has_root_user("@daily sweep root\n#0 1 * * * root a"));
        let entries = entries(text, true);
        let found: Vec<_> = entries.iter().map(|entry| (entry.user, entry.command.as_str())).collect();
        assert_eq!(found, [(Some("root"), "cd / && tidy"), (Some("www-data"), "sweep")]);
    }
}
