//! What isolation this machine and this user offer.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use berth_shim::{KERNEL_MIN, Probe};
use nix::unistd::geteuid;

use super::{Config, IsolationChoice};
use crate::cgroups::{self, Cgroups};
use crate::executor::Isolation as Missing;
use crate::networks::Networks;

/// The isolation that tasks get.
#[derive(Debug)]
pub(super) struct Isolation {
    pub(super) cgroups: Option<Cgroups>,
    pub(super) namespaces: bool,
    /// Tasks have a root directory and a user of their own.
    pub(super) sandbox: bool,
    /// The networks of tasks, if they have any of their own.
    pub(super) networks: Option<Networks>,
    /// The parts of isolation that tasks do not get.
    pub(super) missing: BTreeSet<Missing>,
    /// For people: `cgroup v2, sandbox`, or what is missing and why.
    pub(super) detail: String,
    /// Why no task can run on this machine; `None` when tasks can run.
    pub(super) unusable: Option<String>,
}

impl Isolation {
    /// Tests what is possible. Takes a few milliseconds.
    pub(super) fn probe(config: &Config) -> Isolation {
        if config.isolation == IsolationChoice::Best
            && let Err(error) = fs::create_dir_all(&config.root_dir)
        {
            tracing::warn!(dir = %config.root_dir.display(), %error, "there can be no sandbox without this directory");
        }
        let found = match config.isolation {
            IsolationChoice::Best => Some(cgroups::detect(&config.cgroup_root)),
            IsolationChoice::Plain => None,
        };
        let trial =
            found.as_ref().and_then(|found| found.as_ref().ok()).and_then(|cgroups| cgroups.trial_group());
        let probe = try_out(config, trial);
        let mut isolation = Isolation::of(found, probe);
        if !geteuid().is_root() {
            return isolation;
        }
        if isolation.sandbox {
            isolation.add_networks(config);
        }
        if config.isolation == IsolationChoice::Best && !config.policy.no_sandbox {
            isolation.unusable = isolation.unusable.take().or_else(|| isolation.danger_for_root());
        }
        isolation
    }

    /// Says why an agent that is root should run no tasks with this isolation; `None` if it can.
    fn danger_for_root(&self) -> Option<String> {
        let danger = match (self.sandbox, &self.cgroups) {
            (true, Some(_)) => return None,
            (true, None) => {
                "tasks would have no limits on this machine, because they can have no control groups here"
            }
            (false, _) => "tasks would be root on this machine, because they can have no sandbox here",
        };
        Some(format!(
            "{danger} ({}). Run the agent as another user, or allow that with `no_sandbox = true` in the policy",
            self.detail
        ))
    }

    /// Prepares networks for the tasks. Without them, tasks use that of the machine, and only if its policy allows that.
    fn add_networks(&mut self, config: &Config) {
        match Networks::new(&config.cgroup_root, config.guarded.clone()) {
            Ok(networks) => {
                self.missing.remove(&Missing::Network);
                self.networks = Some(networks);
            }
            Err(why) => {
                self.detail.push_str(&format!(", no networks for tasks: {why}"));
                if !config.policy.host_network && self.unusable.is_none() {
                    self.unusable = Some(format!(
                        "tasks can have no networks of their own: {why}. With `host_network = true` in the policy they use \
                         that of the node"
                    ));
                }
            }
        }
    }

    /// Returns the isolation that follows from the control groups, if they are wanted, and from the test with
    /// a shim.
    fn of(found: Option<Result<Cgroups, cgroups::Error>>, probe: Result<Probe, String>) -> Isolation {
        let unusable = match &probe {
            Ok(Probe { kernel: true, .. }) => None,
            Ok(_) => Some(format!(
                "this kernel ({}) is too old, or a filter keeps Berth from its system calls: Linux {KERNEL_MIN} or \
                 later is needed",
                kernel_release()
            )),
            Err(cause) => Some(cause.clone()),
        };
        let Some(found) = found else {
            let detail = "plain: isolation is switched off".to_owned();
            let missing =
                [Missing::ControlGroups, Missing::PidNamespace, Missing::Sandbox, Missing::Network].into();
            return Isolation {
                cgroups: None,
                namespaces: false,
                sandbox: false,
                networks: None,
                missing,
                detail,
                unusable,
            };
        };
        let user = if geteuid().is_root() { "" } else { " (not root)" };
        let (namespaces, sandbox, born) = probe
            .map_or((false, false, true), |probe| (probe.namespaces, probe.sandbox, probe.birth_in_group));
        let (first, cgroups) = match found {
            Ok(cgroups) if born => (format!("cgroup {}", cgroups.mode()), Some(cgroups)),
            Ok(_) => (format!("plain: no process can be started in a cgroup v2 group{user}"), None),
            Err(cause) => (format!("plain: no writable cgroups{user}: {cause}"), None),
        };
        let second = match (namespaces, sandbox) {
            (_, true) => format!("sandbox{user}"),
            (true, false) => format!("pid namespace, no sandbox{user}"),
            (false, false) => format!("no pid namespace{user}"),
        };
        let parts = [
            (cgroups.is_some(), Missing::ControlGroups),
            (namespaces, Missing::PidNamespace),
            (sandbox, Missing::Sandbox),
            // They come later.
            (false, Missing::Network),
        ];
        let missing = parts.into_iter().filter(|(works, _)| !works).map(|(_, part)| part).collect();
        let detail = format!("{first}, {second}");
        Isolation { cgroups, namespaces, sandbox, networks: None, missing, detail, unusable }
    }
}

/// Starts a shim that tests what it can do. The error is a text for people.
pub(super) fn try_out(config: &Config, trial_group: Option<PathBuf>) -> Result<Probe, String> {
    let program = &config.shim_program;
    if !program.is_file() {
        return Err(format!("the shim program {} is not there", program.display()));
    }
    let status = Command::new(program)
        .args([berth_shim::SHIM, berth_shim::PROBE])
        .arg(&config.root_dir)
        .args(trial_group)
        .env_clear()
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .map_err(|error| format!("the shim program {} cannot be run: {error}", program.display()))?;
    let probe = status.code().and_then(Probe::from_exit_code);
    probe.ok_or_else(|| format!("the shim program {} does not work: {status}", program.display()))
}

fn kernel_release() -> String {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    if release.is_empty() { "of unknown version".to_owned() } else { release.trim().to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroups::{Mode, Mounts};

    const ALL: Probe = Probe { kernel: true, namespaces: true, birth_in_group: true, sandbox: true };

    fn isolation(probe: Result<Probe, String>) -> Isolation {
        let dir = tempfile::tempdir().unwrap();
        let mounts = Mounts { unified: Some(dir.path().into()), ..Mounts::default() };
        Isolation::of(Some(Cgroups::new(Mode::V2, &mounts, "berth")), probe)
    }

    #[test]
    fn what_a_shim_cannot_do_is_missing_of_isolation() {
        let all = isolation(Ok(ALL));
        assert_eq!((all.detail.as_str(), all.missing), ("cgroup v2, sandbox", [Missing::Network].into()));
        let no_birth = isolation(Ok(Probe { birth_in_group: false, ..ALL }));
        assert!(no_birth.cgroups.is_none() && no_birth.unusable.is_none());
        assert_eq!(no_birth.missing, [Missing::ControlGroups, Missing::Network].into());
        assert!(
            no_birth.detail.starts_with("plain: no process can be started in a cgroup"),
            "{}",
            no_birth.detail
        );
        let no_sandbox = isolation(Ok(Probe { sandbox: false, ..ALL }));
        assert_eq!(no_sandbox.missing, [Missing::Sandbox, Missing::Network].into());
    }

    #[test]
    fn root_needs_both_a_sandbox_and_limits() {
        let danger = |probe| isolation(Ok(probe)).danger_for_root();
        assert_eq!(danger(ALL), None);
        assert!(danger(Probe { birth_in_group: false, ..ALL }).unwrap().contains("no limits"));
        assert!(danger(Probe { sandbox: false, ..ALL }).unwrap().contains("would be root"));
    }

    #[test]
    fn a_kernel_that_is_too_old_is_refused_in_words() {
        let words = isolation(Ok(Probe { kernel: false, ..ALL })).unusable.unwrap();
        assert!(words.contains("Linux 5.9 or later is needed"), "{words}");
        let words = isolation(Err("the shim program x cannot be run".to_owned())).unusable.unwrap();
        assert!(words.contains("cannot be run"), "{words}");
        assert!(isolation(Ok(ALL)).unusable.is_none());
    }
}
