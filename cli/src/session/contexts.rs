//! Contexts: how this user reaches clusters, kept in a file that only the user can read, because it has tokens.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use berth_tls::write_private_file;
use clap_complete::engine::CompletionCandidate;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::failure::exit::Exit;

/// The variable for other servers, separated by commas.
pub(crate) const SERVER_VARIABLE: &str = "BERTH_SERVER";
/// The tenant of a job whose name has none.
pub(crate) const DEFAULT_TENANT: &str = "default";
/// The name of a context that somebody made without naming it.
pub(crate) const USUAL: &str = "default";

/// All contexts of this user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Contexts {
    /// The context that commands use if they name none.
    pub(crate) current: Option<String>,
    #[serde(rename = "context")]
    pub(crate) all: BTreeMap<String, Context>,
}

/// One cluster, and who the user is there.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Context {
    pub(crate) servers: Vec<String>,
    pub(crate) token: Option<String>,
    /// The only tenant that the token sees.
    pub(crate) tenant: Option<String>,
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context")
            .field("servers", &self.servers)
            .field("has_token", &self.token.is_some())
            .finish()
    }
}

/// The tenant of the token in `BERTH_TOKEN`, if [`crate::args::token_tenant`] has found one.
pub(crate) static TOKEN_TENANT: OnceLock<String> = OnceLock::new();

/// The tenant that is meant if nobody names one: that of the current context's token, that of `BERTH_TOKEN`, or else
/// `default`. The context says nothing about servers that the environment names without it.
pub(crate) fn usual_tenant() -> &'static str {
    static USUAL: OnceLock<String> = OnceLock::new();
    if let Some(tenant) = TOKEN_TENANT.get() {
        return tenant;
    }
    USUAL.get_or_init(|| {
        let named = std::env::var("BERTH_CONTEXT").ok();
        if named.is_none() && std::env::var_os(SERVER_VARIABLE).is_some_and(|servers| !servers.is_empty()) {
            return DEFAULT_TENANT.to_owned();
        }
        let contexts = Contexts::load().unwrap_or_default();
        let context = contexts.find(named.as_deref()).ok().flatten();
        context.and_then(|context| context.tenant.clone()).unwrap_or_else(|| DEFAULT_TENANT.to_owned())
    })
}

/// The tenant and the name in `TENANT/NAME`. If `name` has no tenant, `tenant` is used.
pub(crate) fn parts<'a>(name: &'a str, tenant: &'a str) -> (&'a str, &'a str) {
    name.split_once('/').unwrap_or((tenant, name))
}

/// The tenant and the job to which `--tenant` and `--job` limit a list.
pub(crate) fn scope(tenant: Option<&str>, job: Option<&str>) -> (Option<String>, Option<String>) {
    let (owner, job) = job.map(|job| parts(job, tenant.unwrap_or(usual_tenant()))).unzip();
    (owner.or(tenant).map(str::to_owned), job.map(str::to_owned))
}

/// The names of all contexts, for shells.
pub(crate) fn names() -> Vec<CompletionCandidate> {
    let contexts = Contexts::load().unwrap_or_default();
    contexts.all.into_keys().map(CompletionCandidate::new).collect()
}

/// The file; `None` for a user without a home.
pub(crate) fn path() -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = set("XDG_CONFIG_HOME").or_else(|| Some(set("HOME")?.join(".config")))?;
    Some(dir.join("berth").join("contexts.toml"))
}

impl Contexts {
    /// Reads the file. Without one there are no contexts.
    pub(crate) fn load() -> Result<Contexts, Failure> {
        match path() {
            Some(path) => Contexts::read(&path),
            None => Ok(Contexts::default()),
        }
    }

    fn read(path: &Path) -> Result<Contexts, Failure> {
        let wrong = |why: String| {
            Failure::new(Exit::InvalidSpec, None, format!("{}: {why}", path.display()))
                .help("mend or remove the file; --server or BERTH_SERVER goes without it")
        };
        match fs::read_to_string(path) {
            Ok(text) => toml::from_str(&text).map_err(|error| wrong(error.message().to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Contexts::default()),
            Err(error) => Err(wrong(error.to_string())),
        }
    }

    /// The context of this name, or the current one. `None` if there is no current one.
    pub(crate) fn find(&self, name: Option<&str>) -> Result<Option<&Context>, Failure> {
        let Some(name) = name.or(self.current.as_deref()) else { return Ok(None) };
        match self.all.get(name) {
            Some(context) => Ok(Some(context)),
            None => Err(Failure::new(Exit::NotFound, None, format!("there is no context `{name}`"))
                .help("`berth context list` shows what there is; `berth context add` adds one")),
        }
    }

    /// Writes the file, which only this user can read.
    pub(crate) fn save(&self) -> Result<(), Failure> {
        let path = path()
            .ok_or_else(|| Failure::other("there is no home directory to keep contexts in: set HOME"))?;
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
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_job_may_be_named_with_its_tenant() {
        assert_eq!(parts("acme/nightly", "default"), ("acme", "nightly"));
        assert_eq!(parts("nightly", "default"), ("default", "nightly"));
    }

    #[test]
    fn contexts_read_back_and_nobody_else_can_read_them() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("new/contexts.toml");
        assert_eq!(Contexts::read(&path).unwrap(), Contexts::default());
        let context = Context { servers: vec!["a:7070".into()], token: Some("berth_x".into()), tenant: None };
        let contexts = Contexts { current: Some("a".into()), all: [("a".into(), context.clone())].into() };
        contexts.write(&path).unwrap();
        contexts.write(&path).unwrap();
        assert_eq!(Contexts::read(&path).unwrap(), contexts);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(contexts.find(None).unwrap(), Some(&context));
        assert_eq!(contexts.find(Some("b")).unwrap_err().exit(), Exit::NotFound);
        assert!(!format!("{contexts:?}").contains("berth_x"));
        fs::write(&path, "curent = 1").unwrap();
        assert!(Contexts::read(&path).is_err());
    }
}
