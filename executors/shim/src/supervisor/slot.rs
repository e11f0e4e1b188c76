//! A slot runs the tasks of one run, one after another (`docs/design/sandbox.md#slots`).
//!
//! ```text
//! agent: cgroups and network ──> shim ──> init: namespaces, root file system, seccomp filter ──> task, task, ...
//! ```
//!
//! The agent decides which tasks may follow each other in the cgroups and the network. The init decides whether a task has
//! left anything behind. This module decides whether the sandbox is the one that the next task would get anyway. If it is
//! not, the shim builds a new one.
//!
//! `mounts` replaces the directories of the previous task, and `meter` tells its memory usage from that of the next.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::fault;
use crate::record::{LaunchSpec, SandboxSpec};
use crate::supervisor::init_handle::Init;
pub(crate) use meter::MemoryMeter;

mod meter;
mod mounts;

/// The age up to which a sandbox is reused, so that tasks soon see changes to the host's mounts, users and DNS servers.
const AGE_MAX: Duration = Duration::from_secs(30);
/// The same for a sandbox with a preloader, whose imports take much longer to repeat.
const PRELOADED_AGE_MAX: Duration = Duration::from_secs(600);
/// The number of leftover progress datagrams to discard between tasks. It exceeds what a socket can usually queue.
const DATAGRAMS_MAX: usize = 1_024;

/// How and when a sandbox was built.
#[derive(Debug)]
pub(crate) struct Origin {
    inputs: Inputs,
    expires_at: Instant,
    /// The socket that is mounted in the sandbox.
    pub(crate) progress: UnixDatagram,
}

/// Everything in a launch spec that a sandbox depends on.
#[derive(Debug, PartialEq, Eq)]
struct Inputs {
    sandbox: Option<SandboxSpec>,
    run_dir: Option<PathBuf>,
    project: Option<PathBuf>,
    has_secrets: bool,
    /// The task's `HOME`, which is written into `/etc/passwd`.
    home: Option<String>,
    preloader: Option<Vec<String>>,
    preloader_environment: Vec<(String, String)>,
    /// The identity of each mounted path, because a bind mount keeps showing a file or directory that has been
    /// replaced on the host. `None` if one of them is unknown.
    inodes: Option<Vec<Option<(u64, u64)>>>,
}

impl Inputs {
    fn of(spec: &LaunchSpec) -> Inputs {
        let mounted_paths = spec.sandbox.iter().flat_map(|sandbox| {
            let optional =
                [&sandbox.upload, &sandbox.venv, &sandbox.hosts, &sandbox.resolv_conf, &spec.run_dir];
            sandbox
                .read_only_paths
                .iter()
                .chain(&sandbox.writable_paths)
                .chain(optional.into_iter().flatten())
        });

        Inputs {
            sandbox: spec.sandbox.clone(),
            run_dir: spec.run_dir.clone(),
            project: spec.project.clone(),
            has_secrets: spec.secrets.is_some(),
            home: spec.variable("HOME").map(str::to_owned),
            preloader: spec.preloader.clone(),
            preloader_environment: spec.preloader_environment(),
            inodes: mounted_paths.map(|path| device_and_inode(path)).collect::<io::Result<_>>().ok(),
        }
    }
}

fn device_and_inode(path: &Path) -> io::Result<Option<(u64, u64)>> {
    let metadata = fault::if_available(fs::metadata(path))?;
    Ok(metadata.map(|metadata| (metadata.dev(), metadata.ino())))
}

impl Origin {
    /// Describes the sandbox that is about to be built for `spec`.
    pub(crate) fn new(spec: &LaunchSpec, progress: UnixDatagram) -> Origin {
        let age_max = if spec.preloader.is_some() { PRELOADED_AGE_MAX } else { AGE_MAX };
        Origin { inputs: Inputs::of(spec), expires_at: Instant::now() + age_max, progress }
    }

    /// Updates the description after a build has added the Python environment.
    pub(crate) fn refresh(&mut self, spec: &LaunchSpec) {
        self.inputs = Inputs::of(spec);
    }

    pub(crate) fn has_expired(&self) -> bool {
        Instant::now() >= self.expires_at
    }
}

/// A sandbox whose last task has left nothing behind.
#[derive(Debug)]
pub(crate) struct IdleSandbox {
    pub(crate) init: Init,
    pub(crate) origin: Origin,
}

impl IdleSandbox {
    /// Mounts the directories of the attempt in `dir`. Returns false if its task needs a new sandbox instead.
    pub(crate) fn prepare_for(&self, spec: &LaunchSpec, dir: &Path) -> bool {
        let inputs = &self.origin.inputs;
        if !spec.may_reuse_slot || inputs.inodes.is_none() || *inputs != Inputs::of(spec) {
            return false;
        }
        if !self.discard_progress() {
            return false;
        }

        // A failure here costs only the time for building a new sandbox.
        mounts::replace(&self.init, spec, dir).is_ok()
    }

    /// Discards the previous task's progress datagrams. Returns false if more keep arriving.
    fn discard_progress(&self) -> bool {
        // The socket does not block, so an error means that it is empty.
        (0..DATAGRAMS_MAX).any(|_| self.origin.progress.recv(&mut []).is_err())
    }
}
