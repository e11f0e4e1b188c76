//! The environment variables that choose the output of a `pipe:` command, as `DB` does in `pipe:dump $DB`.

use std::collections::BTreeMap;
use std::env;

use berth_transfer_spec::{provenance, secrets};

use super::short_hash;

/// The variables from which the clients of PostgreSQL and MySQL take the database, although no command names them.
const IMPLICIT: [&str; 7] =
    ["PGDATABASE", "PGHOST", "PGPORT", "PGSERVICE", "MYSQL_HOST", "MYSQL_TCP_PORT", "MYSQL_UNIX_PORT"];
/// The variables that describe a session, and so differ between backups of the same data.
const OF_SESSION: [&str; 8] =
    ["HOME", "HOSTNAME", "OLDPWD", "PATH", "PWD", "SHELL", "SSH_AUTH_SOCK", "TMPDIR"];
/// Parts of the names of credentials. Those change while the data stays, and a hash would let a reader guess them.
const SECRET_WORDS: [&str; 7] = ["PASS", "PWD", "SECRET", "TOKEN", "KEY", "CREDENTIAL", "AUTH"];

/// The variables that can choose a command's data, with their values.
#[derive(Debug)]
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(super) fn of(command: &str) -> Variables {
        let varying = env::var(provenance::VARYING_ENV).unwrap_or_default();
        let chooses_data = |name: &&str| {
            !name.starts_with("BERTH_")
                && !OF_SESSION.contains(name)
                && !SECRET_WORDS.iter().any(|word| name.to_uppercase().contains(word))
                && !varying.split(' ').any(|varying| varying == *name)
        };

        let names = named_in(command).chain(IMPLICIT).filter(chooses_data);
        let with_value = |name: &str| Some((name.to_owned(), secrets::redact(&env::var(name).ok()?)));
        Variables(names.filter_map(with_value).collect())
    }

    /// Returns a hash of the names and values, which is empty if there are none.
    pub(super) fn digest(&self) -> String {
        let pairs: String = self.0.iter().map(|(name, value)| format!("{name}={value}\0")).collect();
        if pairs.is_empty() { pairs } else { short_hash(&pairs) }
    }
}

/// Returns the names in `$NAME` and `${NAME...}`.
fn named_in(command: &str) -> impl Iterator<Item = &str> {
    let expansions = command.split('$').skip(1).map(|rest| rest.strip_prefix('{').unwrap_or(rest));
    let names =
        expansions.filter_map(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next());
    names.filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_names_in_expansions() {
        let names: Vec<&str> = named_in(r#"dump "$DB" ${HOST:-x}/$a_1.sql $(date) $$"#).collect();
        assert_eq!(names, ["DB", "HOST", "a_1"]);
    }
}
