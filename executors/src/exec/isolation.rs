//! Detects the isolation that this host and user support.
//!
//! The `exec` executor calls `Isolation::probe` when it is created. The probe looks for writable
//! cgroups, and then runs the shim (the binary that supervises tasks) in a mode that tests the kernel's
//! features and reports them in its exit code. A root agent also sets up per-task networks.
//!
//! A missing feature usually just weakens the isolation. The host is *unusable* if the shim cannot run or the
//! kernel is too old, or if a root agent lacks cgroups, the sandbox or task networks and has not been
//! configured to do without them. It is also unusable while the probe is *inconclusive*, because it has met a node
//! error. Each self-test probes an unusable host again, and a *degraded* one, which works without a feature, while it
//! has no tasks (`docs/design/agent.md#node-health`).

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::{fs, io};

use berth_shim::{KERNEL_MIN, Probe, fault};
use nix::errno::Errno;
use nix::unistd::geteuid;

use super::{Config, IsolationChoice};
use crate::cgroups::{self, Cgroups};
use crate::executor::Isolation as Missing;
use crate::networks::Networks;

/// How often the first probe is tried, so that one failed call does not delay the node's first tasks.
const FIRST_PROBE_TRIES: usize = 3;

/// The reason why the shim could not probe the host's features.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("shim binary {program} not found")]
    NotFound { program: PathBuf },
    #[error("cannot run shim binary {program}: {source}")]
    Spawn { program: PathBuf, source: io::Error },
    #[error("shim binary {program} failed: {status}")]
    Failed { program: PathBuf, status: ExitStatus },
    #[error("cannot test the sandbox: {0}")]
    Inconclusive(String),
    #[error("cannot create the sandbox root directory {dir}: {source}")]
    RootDir { dir: PathBuf, source: io::Error },
}

/// The isolation applied to tasks.
#[derive(Debug)]
pub(super) struct Isolation {
    pub(super) cgroups: Option<Arc<Cgroups>>,
    /// Each task has its own PID namespace.
    pub(super) namespaces: bool,
    /// Each task has its own root file system and user.
    pub(super) sandbox: bool,
    /// The pool of task network namespaces, if available.
    pub(super) networks: Option<Arc<Networks>>,
    /// Isolation features that are unavailable.
    pub(super) missing: BTreeSet<Missing>,
    /// Human-readable summary: `cgroup v2, sandbox`, or what is missing and why.
    pub(super) detail: String,
    /// The reason why tasks cannot run on this host, if any.
    pub(super) unusable: Option<String>,
    /// True if the host is unusable only because the probe has no result.
    pub(super) is_inconclusive: bool,
    /// The node error that has left open whether the host has cgroups.
    pub(super) cgroup_error: Option<Errno>,
}

impl Isolation {
    /// Detects the isolation features that this host supports, which takes a few milliseconds.
    pub(super) fn probe(config: &Config) -> Isolation {
        let mut isolation = Isolation::probe_once(config, None);
        for _ in 1..FIRST_PROBE_TRIES {
            if isolation.is_inconclusive {
                isolation = Isolation::probe_again(config, &isolation);
            }
        }
        isolation
    }

    /// Returns true if the host lacks a feature that this agent would use.
    pub(super) fn is_degraded(&self, config: &Config) -> bool {
        // Only root can create task networks.
        let is_usable = |feature: &Missing| *feature != Missing::Network || geteuid().is_root();
        config.isolation == IsolationChoice::Best && self.missing.iter().any(is_usable)
    }

    /// Returns true if this result takes the place of the `previous` one. A host that works never loses a feature.
    pub(super) fn replaces(&self, previous: &Isolation) -> bool {
        if previous.unusable.is_some() {
            return true;
        }
        self.unusable.is_none()
            && self.missing != previous.missing
            && self.missing.is_subset(&previous.missing)
    }

    /// Probes a host again. Tasks of an earlier agent may be running in the `previous` cgroups and networks.
    pub(super) fn probe_again(config: &Config, previous: &Isolation) -> Isolation {
        let mut isolation = Isolation::probe_once(config, previous.networks.clone());
        if isolation.unusable.is_some() {
            isolation.cgroups = isolation.cgroups.or(previous.cgroups.clone());
            isolation.networks = isolation.networks.or(previous.networks.clone());
        }
        isolation
    }

    fn probe_once(config: &Config, networks: Option<Arc<Networks>>) -> Isolation {
        let found = match config.isolation {
            IsolationChoice::Best => Some(cgroups::detect(&config.cgroup_root)),
            IsolationChoice::Plain => None,
        };
        let probe_cgroup = match &found {
            Some(Ok(cgroups)) => cgroups.probe_cgroup(),
            Some(Err(_)) | None => None,
        };
        let probed = create_root_dir(config).and_then(|()| run_probe(config, probe_cgroup));
        let failed_call = probed.as_ref().map(|(_, failed_call)| failed_call.clone()).unwrap_or_default();
        let mut isolation = Isolation::from_probe(found, probed.map(|(probe, _)| probe));
        if !geteuid().is_root() {
            return isolation;
        }

        if isolation.sandbox {
            isolation.add_networks(config, networks);
        }
        let requires_sandbox = config.isolation == IsolationChoice::Best && !config.policy.no_sandbox;
        if requires_sandbox && isolation.unusable.is_none() {
            isolation.unusable = isolation.unsafe_for_root(&failed_call);
        }
        isolation
    }

    /// Explains why a root agent must not run tasks with this isolation, or returns `None` if it is safe.
    fn unsafe_for_root(&self, failed_call: &str) -> Option<String> {
        let risk = match (self.sandbox, &self.cgroups) {
            (true, Some(_)) => return None,
            (true, None) => "cgroups are unavailable on this host, so tasks would have no limits",
            (false, _) => "sandboxing is unavailable on this host, so tasks would run as root",
        };
        let cause = if failed_call.is_empty() { String::new() } else { format!(": {failed_call}") };
        Some(format!(
            "{risk} ({}{cause}); run the agent as a non-root user, or set `no_sandbox = true` in the node's \
            policy",
            self.detail
        ))
    }

    /// Sets up task networks. Without them, tasks use the host network, but only if the policy allows it.
    fn add_networks(&mut self, config: &Config, existing: Option<Arc<Networks>>) {
        let create = || Networks::new(&config.cgroup_root, Arc::clone(&config.firewall)).map(Arc::new);
        match existing.map_or_else(create, Ok) {
            Ok(networks) => {
                self.missing.remove(&Missing::Network);
                self.networks = Some(networks);
            }
            Err(cause) if fault::is_node_error(&cause) => {
                self.unusable = Some(format!("cannot create task networks: {cause}"));
                self.is_inconclusive = true;
            }
            Err(cause) => {
                self.detail.push_str(&format!(", no task networks: {cause}"));
                if !config.policy.host_network.tenants.is_all() && self.unusable.is_none() {
                    self.unusable = Some(format!(
                        "cannot create task networks: {cause}; set `host_network = true` in the node's policy to use \
            the host network instead"
                    ));
                }
            }
        }
    }

    fn disabled(unusable: Option<String>, is_inconclusive: bool) -> Isolation {
        let detail = "plain: isolation is disabled".to_owned();
        let missing = [Missing::Cgroups, Missing::PidNamespace, Missing::Sandbox, Missing::Network].into();
        Isolation {
            cgroups: None,
            namespaces: false,
            sandbox: false,
            networks: None,
            missing,
            detail,
            unusable,
            is_inconclusive,
            cgroup_error: None,
        }
    }

    /// Determines the isolation from the result of cgroup detection (`None` if isolation is disabled) and the
    /// result of the shim's feature probe.
    fn from_probe(found: Option<Result<Cgroups, cgroups::Error>>, probe: Result<Probe, Error>) -> Isolation {
        // `EAGAIN` is how a host denies further cgroups; see `cgroup.max.descendants` in cgroups(7).
        let cgroup_error = match &found {
            Some(Err(cause)) if fault::is_node_error(cause) => {
                fault::errno_of(cause).filter(|errno| *errno != Errno::EAGAIN)
            }
            Some(_) | None => None,
        };
        let failure = match (&found, &probe) {
            (Some(Err(cause)), _) if cgroup_error.is_some() => Some(cause.to_string()),
            (_, Err(cause)) => Some(cause.to_string()),
            (_, Ok(_)) => None,
        };
        let is_inconclusive = failure.is_some();
        let unusable = match &probe {
            Ok(Probe { kernel: false, .. }) if !is_inconclusive => Some(format!(
                "this kernel ({}) is too old, or a seccomp filter blocks system calls that Berth \
                 needs: Linux {KERNEL_MIN} or later is required",
                kernel_release()
            )),
            Ok(_) | Err(_) => failure,
        };

        let Some(found) = found else { return Isolation::disabled(unusable, is_inconclusive) };

        let user = if geteuid().is_root() { "" } else { " (not root)" };
        let namespaces = probe.as_ref().is_ok_and(|probe| probe.namespaces);
        let sandbox = probe.as_ref().is_ok_and(|probe| probe.sandbox);
        // Discard the detected cgroups only if the probe ran and failed to start a process in one.
        let can_spawn_in_cgroup = !matches!(probe, Ok(Probe { clone_into_cgroup: false, .. }));

        let (cgroup_detail, cgroups) = match found {
            Ok(cgroups) if can_spawn_in_cgroup => {
                (format!("cgroup {}", cgroups.mode()), Some(Arc::new(cgroups)))
            }
            Ok(_) => (format!("plain: cannot start a process in a v2 cgroup{user}"), None),
            Err(cause) => (format!("plain: no writable cgroups{user}: {cause}"), None),
        };
        let sandbox_detail = match (namespaces, sandbox) {
            (_, true) if user.is_empty() => "sandbox".to_owned(),
            (_, true) => format!("sandbox active{user}"),
            (true, false) => format!("pid namespace, no sandbox{user}"),
            (false, false) => format!("no pid namespace{user}"),
        };

        // Networks are added later by `add_networks`.
        let mut missing = BTreeSet::from([Missing::Network]);
        if cgroups.is_none() {
            missing.insert(Missing::Cgroups);
        }
        if !namespaces {
            missing.insert(Missing::PidNamespace);
        }
        if !sandbox {
            missing.insert(Missing::Sandbox);
        }

        let detail = format!("{cgroup_detail}, {sandbox_detail}");
        Isolation {
            cgroups,
            namespaces,
            sandbox,
            networks: None,
            missing,
            detail,
            unusable,
            is_inconclusive,
            cgroup_error,
        }
    }
}

fn create_root_dir(config: &Config) -> Result<(), Error> {
    if config.isolation == IsolationChoice::Plain {
        return Ok(());
    }

    let dir = &config.root_dir;
    match fs::create_dir_all(dir) {
        Err(source) if fault::is_node_error(&source) => {
            return Err(Error::RootDir { dir: dir.clone(), source });
        }
        Err(error) => {
            tracing::warn!(dir = %dir.display(), %error, "cannot create the sandbox root directory; sandboxing is unavailable");
        }
        Ok(()) => {}
    }
    Ok(())
}

/// Runs a shim that probes the available features. Also returns the first call that failed there, or an empty string.
pub(super) fn run_probe(config: &Config, probe_cgroup: Option<PathBuf>) -> Result<(Probe, String), Error> {
    let program = &config.shim_program;
    let not_run = |source| Error::Spawn { program: program.clone(), source };
    if !berth_durable::is_file(program).map_err(not_run)? {
        return Err(Error::NotFound { program: program.clone() });
    }

    let output = Command::new(program)
        .args([berth_shim::SHIM, berth_shim::PROBE])
        .arg(&config.root_dir)
        .args(probe_cgroup)
        .env_clear()
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .output()
        .map_err(not_run)?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    let failed_call = stderr.lines().next().unwrap_or_default().to_owned();
    match output.status.code().and_then(Probe::from_exit_code) {
        Some(probe) => Ok((probe, failed_call)),
        None if failed_call.is_empty() => {
            Err(Error::Failed { program: program.clone(), status: output.status })
        }
        None => Err(Error::Inconclusive(failed_call)),
    }
}

fn kernel_release() -> String {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    if release.is_empty() { "unknown version".to_owned() } else { release.trim().to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroups::{Mode, Mounts};

    const ALL: Probe = Probe { kernel: true, namespaces: true, clone_into_cgroup: true, sandbox: true };

    fn isolation(probe: Result<Probe, Error>) -> Isolation {
        let dir = tempfile::tempdir().unwrap();
        let mounts = Mounts { unified: Some(dir.path().into()), ..Mounts::default() };
        Isolation::from_probe(Some(Cgroups::new(Mode::V2, &mounts, "berth")), probe)
    }

    #[test]
    fn reports_features_missing_from_probe() {
        let all = isolation(Ok(ALL));
        assert_eq!(all.detail.trim_end_matches(" active (not root)"), "cgroup v2, sandbox");
        assert_eq!(all.missing, [Missing::Network].into());

        let no_cgroup_spawn = isolation(Ok(Probe { clone_into_cgroup: false, ..ALL }));
        assert!(no_cgroup_spawn.cgroups.is_none() && no_cgroup_spawn.unusable.is_none());
        assert_eq!(no_cgroup_spawn.missing, [Missing::Cgroups, Missing::Network].into());
        assert!(
            no_cgroup_spawn.detail.starts_with("plain: cannot start a process in a v2 cgroup"),
            "{}",
            no_cgroup_spawn.detail
        );

        let no_sandbox = isolation(Ok(Probe { sandbox: false, ..ALL }));
        assert_eq!(no_sandbox.missing, [Missing::Sandbox, Missing::Network].into());
    }

    #[test]
    fn working_host_only_gains_features() {
        let all = isolation(Ok(ALL));
        let no_sandbox = isolation(Ok(Probe { sandbox: false, ..ALL }));
        let no_cgroups = isolation(Ok(Probe { clone_into_cgroup: false, ..ALL }));
        let unusable = isolation(Ok(Probe { kernel: false, ..ALL }));

        assert!(all.replaces(&no_sandbox) && no_sandbox.replaces(&unusable));
        assert!(!no_sandbox.replaces(&all) && !no_cgroups.replaces(&no_sandbox));
        assert!(!all.replaces(&all) && !unusable.replaces(&no_sandbox));
    }

    #[test]
    fn root_requires_sandbox_and_cgroups() {
        let risk = |probe| isolation(Ok(probe)).unsafe_for_root("cannot mount /proc");
        assert_eq!(risk(ALL), None);
        assert!(risk(Probe { sandbox: false, ..ALL }).unwrap().contains(": cannot mount /proc)"));
        assert!(risk(Probe { clone_into_cgroup: false, ..ALL }).unwrap().contains("no limits"));
        assert!(risk(Probe { sandbox: false, ..ALL }).unwrap().contains("would run as root"));
    }

    #[test]
    fn node_error_makes_the_host_unusable_instead_of_less_isolated() {
        let with_cgroup_error = |errno: nix::Error| {
            let error = cgroups::Error::Create { path: "berth".into(), source: errno.into() };
            Isolation::from_probe(Some(Err(error)), Ok(ALL))
        };

        let unknown = with_cgroup_error(nix::Error::ENOMEM);
        assert!(unknown.is_inconclusive && unknown.unusable.unwrap().contains("cannot create cgroup berth"));
        for denial in [nix::Error::EACCES, nix::Error::EROFS] {
            let degraded = with_cgroup_error(denial);
            assert!(degraded.unusable.is_none() && degraded.missing.contains(&Missing::Cgroups));
        }
    }

    #[test]
    fn rejects_old_kernel_with_explanation() {
        let message = isolation(Ok(Probe { kernel: false, ..ALL })).unusable.unwrap();
        assert!(message.contains("Linux 5.9 or later is required"), "{message}");

        let denied = Error::Spawn { program: "x".into(), source: io::ErrorKind::PermissionDenied.into() };
        let message = isolation(Err(denied)).unusable.unwrap();
        assert!(message.contains("cannot run shim binary x"), "{message}");
        assert!(isolation(Ok(ALL)).unusable.is_none());
    }
}
