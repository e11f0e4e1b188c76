//! Contexts: this user's saved cluster addresses and tokens, stored in a file that only the user can read.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use berth_durable::write_private_file;
use clap_complete::engine::CompletionCandidate;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::failure::exit::Exit;

/// Environment variable with comma-separated server addresses.
pub(crate) const SERVER_VARIABLE: &str = "BERTH_SERVER";
/// The tenant for unqualified job names when no other tenant is configured.
pub(crate) const DEFAULT_TENANT: &str = "default";
/// Name of the context that `berth login` creates if none is given.
pub(crate) const DEFAULT_CONTEXT: &str = "default";

/// All contexts of this user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Contexts {
    /// The context that commands use by default.
    #[serde(rename = "current")]
    pub(crate) current: Option<String>,
    #[serde(rename = "context")]
    pub(crate) all: BTreeMap<String, Context>,
}

/// A cluster's addresses and the user's token for it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Context {
    #[serde(rename = "servers")]
    pub(crate) servers: Vec<String>,
    #[serde(rename = "token")]
    pub(crate) token: Option<String>,
    /// The tenant that the token is scoped to, if any.
    #[serde(rename = "tenant")]
    pub(crate) tenant: Option<String>,
    /// The absolute path of the CAs to trust for an `https://` address, instead of the host's.
    #[serde(rename = "ca_file")]
    pub(crate) ca_file: Option<PathBuf>,
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context")
            .field("servers", &self.servers)
            .field("has_token", &self.token.is_some())
            .finish()
    }
}

/// The tenant of `BERTH_TOKEN`, if [`crate::commands::cli::token_tenant`] found one.
pub(crate) static TOKEN_TENANT: OnceLock<String> = OnceLock::new();

/// The tenant to use when none is specified: that of `BERTH_TOKEN` or of the current context's token, falling
/// back to `default`. The context is ignored if `BERTH_SERVER` is set and no context is named.
pub(crate) fn default_tenant() -> &'static str {
    static TENANT: OnceLock<String> = OnceLock::new();
    if let Some(tenant) = TOKEN_TENANT.get() {
        return tenant;
    }

    TENANT.get_or_init(|| {
        let args = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned());
        let selected = context_flag(args).or_else(|| std::env::var("BERTH_CONTEXT").ok());
        if selected.is_none() && std::env::var_os(SERVER_VARIABLE).is_some_and(|servers| !servers.is_empty())
        {
            return DEFAULT_TENANT.to_owned();
        }

        let contexts = Contexts::load().unwrap_or_default();
        let context = contexts.find(selected.as_deref()).ok().flatten();
        context.and_then(|context| context.tenant.clone()).unwrap_or_else(|| DEFAULT_TENANT.to_owned())
    })
}

/// Returns the value of `--context`. Clap cannot find it, because it needs the default tenant before it parses.
fn context_flag(args: impl Iterator<Item = String>) -> Option<String> {
    let mut options = args.take_while(|arg| arg != "--");
    while let Some(option) = options.next() {
        if option == "--context" {
            return options.next();
        }
        if let Some(name) = option.strip_prefix("--context=") {
            return Some(name.to_owned());
        }
    }
    None
}

/// Splits `TENANT/NAME`. An unqualified `name` belongs to `tenant`.
pub(crate) fn split_qualified<'a>(name: &'a str, tenant: &'a str) -> (&'a str, &'a str) {
    name.split_once('/').unwrap_or((tenant, name))
}

/// Resolves `--tenant` and `--job` to a list filter.
pub(crate) fn scope(tenant: Option<&str>, job: Option<&str>) -> (Option<String>, Option<String>) {
    let Some(job) = job else { return (tenant.map(str::to_owned), None) };

    let (owner, name) = split_qualified(job, tenant.unwrap_or(default_tenant()));
    (Some(owner.to_owned()), Some(name.to_owned()))
}

/// Context names, for shell completion.
pub(crate) fn names() -> Vec<CompletionCandidate> {
    let contexts = Contexts::load().unwrap_or_default();
    contexts.all.into_keys().map(CompletionCandidate::new).collect()
}

/// The path of the contexts file, or `None` if the user has no home directory.
pub(crate) fn path() -> Option<PathBuf> {
    let env_path = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = env_path("XDG_CONFIG_HOME").or_else(|| Some(env_path("HOME")?.join(".config")))?;
    Some(dir.join("berth").join("contexts.toml"))
}

impl Contexts {
    /// Loads the contexts. A missing file counts as empty.
    pub(crate) fn load() -> Result<Contexts, Failure> {
        match path() {
            Some(path) => Contexts::read(&path),
            None => Ok(Contexts::default()),
        }
    }

    fn read(path: &Path) -> Result<Contexts, Failure> {
        let invalid = |reason: String| {
            Failure::new(Exit::InvalidSpec, None, format!("{}: {reason}", path.display()))
                .help("fix or remove the file, or bypass it with --server or BERTH_SERVER")
        };
        match berth_text::read_file(path) {
            Ok(text) => toml::from_str(&text).map_err(|error| invalid(error.message().to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Contexts::default()),
            Err(error) => Err(invalid(error.to_string())),
        }
    }

    /// Looks up the named context, or else the current one. Returns `None` if neither is set.
    pub(crate) fn find(&self, name: Option<&str>) -> Result<Option<&Context>, Failure> {
        let Some(name) = name.or(self.current.as_deref()) else { return Ok(None) };
        match self.all.get(name) {
            Some(context) => Ok(Some(context)),
            None => Err(Failure::new(Exit::NotFound, None, format!("context `{name}` not found"))
                .help("list contexts with `berth context list`, or create one with `berth context add`")),
        }
    }

    /// Saves the contexts, readable only by this user.
    pub(crate) fn save(&self) -> Result<(), Failure> {
        let path = path()
            .ok_or_else(|| Failure::other("cannot save contexts without a home directory; set HOME"))?;
        Ok(self.write(&path)?)
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        let dir = path.parent().unwrap_or(Path::new("."));
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let text = toml::to_string(self).map_err(io::Error::other)?;
        write_private_file(path, text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn splits_qualified_job_name() {
        assert_eq!(split_qualified("acme/nightly", "default"), ("acme", "nightly"));
        assert_eq!(split_qualified("nightly", "default"), ("default", "nightly"));
    }

    #[test]
    fn contexts_round_trip_in_private_file() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("new/contexts.toml");
        assert_eq!(Contexts::read(&path).unwrap(), Contexts::default());

        let context =
            Context { servers: vec!["a:7070".into()], token: Some("berth_x".into()), ..Context::default() };
        let contexts = Contexts { current: Some("a".into()), all: [("a".into(), context.clone())].into() };
        contexts.write(&path).unwrap();
        contexts.write(&path).unwrap();
        assert_eq!(Contexts::read(&path).unwrap(), contexts);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

        assert_eq!(contexts.find(None).unwrap(), Some(&context));
        assert_eq!(contexts.find(Some("b")).unwrap_err().exit(), Exit::NotFound);
        assert!(!format!("{contexts:?}").contains("berth_x"));

        // A misspelled key is an error.
        fs::write(&path, "curent = 1").unwrap();
        assert!(Contexts::read(&path).is_err());
    }

    #[test]
    fn context_flag_is_found_in_both_forms_but_not_in_a_tasks_command() {
        let find = |line: &str| context_flag(line.split(' ').map(str::to_owned));
        assert_eq!(find("berth --context prod job list").as_deref(), Some("prod"));
        assert_eq!(find("berth job list --context=prod").as_deref(), Some("prod"));
        assert_eq!(find("berth exec web -- kubectl --context prod"), None);
    }
}
