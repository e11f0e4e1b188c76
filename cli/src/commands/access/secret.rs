//! `berth secret set | list | delete`

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use berth_client::api::SecretView;
use berth_client::{SecretOptions, time};
use berth_spec::escape;
use berth_types::assignment::SECRET_VALUE_BYTES_MAX;
use clap::Subcommand;
use clap_complete::engine::ArgValueCandidates;
use serde_json::json;

use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::table::Table;
use crate::output::{terminal, units};
use crate::session::Session;
use crate::session::contexts::default_tenant;

/// Secrets are passed to tasks and never displayed. To use one in a spec: `env: { DB_PASSWORD:
/// "${secrets.db/password}" }`.
#[derive(Debug, Subcommand)]
pub(crate) enum Secret {
    /// Create or update a secret; prompts for the value, or reads it from stdin
    Set {
        name: String,
        /// Store the exact bytes of this file, including its line ends
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Have nodes read the value from another store: vault://CONNECTION/PATH#FIELD or keyvault://CONNECTION/NAME
        #[arg(long, value_name = "REFERENCE", conflicts_with = "file")]
        from: Option<String>,
        /// Tenant that owns the secret
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
    /// List secrets, without their values
    List {
        /// Only list this tenant's secrets
        #[arg(long, env = "BERTH_TENANT")]
        tenant: Option<String>,
    },
    /// Delete a secret; tasks that use it can no longer start
    Delete {
        #[arg(add = ArgValueCandidates::new(completion::secrets))]
        name: String,
        /// Delete the secret even if jobs use it
        #[arg(long)]
        force: bool,
        /// Tenant that owns the secret
        #[arg(long, env = "BERTH_TENANT", default_value = default_tenant())]
        tenant: String,
    },
}

impl Secret {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        match self {
            Secret::Set { name, file, from, tenant } => {
                let value = match file {
                    Some(file) => read_exact_value(&file)?,
                    None if from.is_some() => String::new(),
                    None => read_secret("value: ")?,
                };
                let options = SecretOptions { source: from, ..SecretOptions::default() };
                client.set_secret_with(&tenant, &name, &value, &options).await?;
                if options.source.is_none()
                    && let Some(warning) = value_warning(&value)
                {
                    session.output.warn(warning);
                }

                let text = format!("{}: set for tenant {}\n", escape(&name), escape(&tenant));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "set": true }))
            }
            Secret::List { tenant } => {
                let secrets = client.secrets(tenant.as_deref().unwrap_or_default()).await?;
                let json = || json!({ "secrets": json::render_all(&secrets) });
                session.output.data(|| table(&secrets), json)
            }
            Secret::Delete { name, force, tenant } => {
                client.delete_secret(&tenant, &name, force).await?;
                let text = format!("{}: deleted\n", escape(&name));
                session.output.data(|| text, || json!({ "tenant": tenant, "name": name, "deleted": true }))
            }
        }
    }
}

fn value_warning(value: &str) -> Option<&'static str> {
    if value.trim().is_empty() {
        return Some("the value is empty");
    }

    if value.starts_with('\u{feff}') || value.ends_with("\r\n") {
        return Some(
            "the value includes the file's byte order mark or CRLF; to remove them, pass the file on stdin",
        );
    }

    (!berth_mask::is_recognizable(value)).then_some("the value is too short to be masked in logs and outputs")
}

/// Prompts for a value without echo, or reads it from piped stdin.
pub(crate) fn read_secret(prompt: &str) -> Result<String, Failure> {
    if io::stdin().is_terminal() {
        return terminal::prompt_hidden(prompt);
    }
    read_piped_value(io::stdin())
}

/// Reads a value as text, without its final line end.
fn read_piped_value(stdin: impl Read) -> Result<String, Failure> {
    let text = berth_text::read(stdin).map_err(|error| {
        if error.kind() == io::ErrorKind::FileTooLarge {
            return too_large();
        }
        Failure::other(format!("cannot read stdin: {error}"))
    })?;

    let value = text.strip_suffix('\n').unwrap_or(&text);
    if value.len() > SECRET_VALUE_BYTES_MAX {
        return Err(too_large());
    }
    Ok(value.to_owned())
}

/// Reads a value without changing a byte.
fn read_exact_value(file: &Path) -> Result<String, Failure> {
    // The message omits the argument, which may be the secret itself by mistake.
    let bytes = File::open(file)
        .and_then(|opened| berth_text::read_start(opened, SECRET_VALUE_BYTES_MAX))
        .map_err(|error| Failure::other(format!("cannot read the file that --file names: {error}")))?;
    if bytes.len() > SECRET_VALUE_BYTES_MAX {
        return Err(too_large());
    }

    String::from_utf8(bytes).map_err(|error| {
        let help = if berth_text::decode(error.as_bytes()).is_ok() {
            "it is UTF-16; to convert it, pass it on stdin instead of with --file"
        } else {
            "save it as UTF-8; encode binary data with `base64`, and decode it in the task"
        };
        Failure::other("cannot store the file's exact bytes: a secret must be valid UTF-8").help(help)
    })
}

fn too_large() -> Failure {
    let message = format!("cannot read the secret: it exceeds the limit of {SECRET_VALUE_BYTES_MAX} bytes");
    Failure::new(Exit::InvalidSpec, None, message).help("check that this is the right file")
}

fn table(secrets: &[SecretView]) -> String {
    let mut table = Table::new(["SECRET", "TENANT", "VERSION", "CHANGED", "BY", "SOURCE"]).right([2]);
    for secret in secrets {
        table.row([
            secret.name.clone(),
            secret.tenant.clone(),
            secret.version.to_string(),
            units::timestamp(time::timestamp_ms(secret.changed_at)),
            secret.by.clone(),
            if secret.source.is_empty() { "-".to_owned() } else { secret.source.clone() },
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_only_about_a_value_that_is_not_masked() {
        for (value, warns) in [("", true), ("123", true), ("123\n", true), ("1234", false)] {
            assert_eq!(value_warning(value).is_some(), warns, "{value:?}");
        }
    }

    fn exact_value(bytes: &[u8]) -> Result<String, Failure> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        read_exact_value(file.path())
    }

    #[test]
    fn piped_value_loses_only_what_editors_and_shells_add() {
        for (bytes, expected) in [
            (b"hunter22".as_slice(), "hunter22"),
            (b"hunter22\n", "hunter22"),
            (b"hunter22\r", "hunter22"),
            (b"\xEF\xBB\xBFhunter22\r\n", "hunter22"),
            (b"\xFF\xFEp\0w\0\r\0\n\0", "pw"),
            (b" a \r\nb \r\n\r\n", " a \nb \n"),
        ] {
            assert_eq!(read_piped_value(bytes).unwrap(), expected, "{bytes:?}");
        }
    }

    #[test]
    fn file_is_stored_exactly_or_rejected_with_a_remedy() {
        let value = "\u{feff}a\rb\r\n";
        assert_eq!(exact_value(value.as_bytes()).unwrap(), value);
        assert!(value_warning(value).is_some());

        for (bytes, remedy) in [(b"\xFF\xFEp\0w\0".as_slice(), "on stdin"), (b"caf\xE9", "base64")] {
            let text = exact_value(bytes).unwrap_err().render(false);
            assert!(text.contains(remedy), "{text}");
        }
    }

    #[test]
    fn size_limit_applies_to_the_value() {
        let longest = "x".repeat(SECRET_VALUE_BYTES_MAX);
        assert_eq!(read_piped_value(format!("\u{feff}{longest}\r\n").as_bytes()).unwrap(), longest);
        assert_eq!(exact_value(longest.as_bytes()).unwrap(), longest);

        let too_long = longest + "x";
        for result in [
            read_piped_value(too_long.as_bytes()),
            read_piped_value(io::repeat(b'x')),
            exact_value(too_long.as_bytes()),
            read_exact_value(Path::new("/dev/zero")),
        ] {
            let text = result.unwrap_err().render(false);
            assert!(text.contains("65536 bytes"), "{text}");
        }
    }
}
