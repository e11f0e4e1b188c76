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
/// How the names of credentials end. Those change while the data stays, and a hash would let a reader guess them.
const SECRET_ENDINGS: [&str; 10] =
    ["PASS", "PASSFILE", "PASSWD", "PASSPHRASE", "PWD", "SECRET", "TOKEN", "KEY", "KEY_ID", "AUTH"];
/// What marks a credential anywhere in a name, as in `PASSWORD_PROD`.
const SECRET_PARTS: [&str; 4] = ["PASSWORD", "CREDENTIAL", "_PASS_", "_PWD_"];

/// The variables that can choose a command's data, with their values.
#[derive(Debug)]
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(super) fn of(command: &str) -> Variables {
        let varying = env::var(provenance::VARYING_ENV).unwrap_or_default();
        let chooses_data = |name: &&str| {
            !name.starts_with("BERTH_")
                && !OF_SESSION.contains(name)
                && !varying.split(' ').any(|varying| varying == *name)
        };

        Variables::read(named_in(command).chain(IMPLICIT).filter(chooses_data))
    }

    /// Returns the job's `env` and parameters, which a command's script may read. `None` outside a `transfer` task.
    pub(super) fn of_job() -> Option<Variables> {
        let names = env::var(provenance::FIXED_ENV).ok()?;
        Some(Variables::read(names.split_whitespace()))
    }

    fn read<'a>(names: impl Iterator<Item = &'a str>) -> Variables {
        let with_value = |name: &str| Some((name.to_owned(), secrets::redact(&env::var(name).ok()?)));
        Variables(names.filter(|name| !is_secret(name)).filter_map(with_value).collect())
    }

    /// Returns a hash of the names and values, which is empty if there are none.
    pub(super) fn digest(&self) -> String {
        let pairs: String = self.0.iter().map(|(name, value)| format!("{name}={value}\0")).collect();
        if pairs.is_empty() { pairs } else { short_hash(&pairs) }
    }
}

fn is_secret(name: &str) -> bool {
    let name = format!("_{}", name.to_uppercase());
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '_');
    let stem = stem.strip_suffix("_FILE").unwrap_or(stem);
    SECRET_ENDINGS.iter().any(|ending| stem.ends_with(ending))
        || SECRET_PARTS.iter().any(|part| name.contains(part))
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

    #[test]
    fn tells_credentials_from_names_that_resemble_them() {
        for name in ["PGPASSWORD", "MYSQL_PWD", "AWS_ACCESS_KEY_ID", "db_pass_prod", "TOKEN_2", "KEY_FILE"] {
            assert!(is_secret(name), "{name}");
        }
        for name in ["KEYSPACE", "AUTH_DB", "KEYCLOAK_DB", "AUTHOR", "PASSENGERS", "TOKEN_TABLE"] {
            assert!(!is_secret(name), "{name}");
        }
    }
}
