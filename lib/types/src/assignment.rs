//! Assignments: the leader's instruction to an agent to start or stop one attempt.
//!
//! An assignment contains the fully rendered command, its environment and its limits. `berth-state` derives
//! it from the state on demand; it is never stored.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;

use berth_substitution::{Escape, Origin, Segment, Shape, Value as SegmentValue};

use crate::encoding::canonical::canonical;
use crate::id::{AttemptHandle, RunId, TenantId};
use crate::job_spec::{Container, ExecutorKind, Python, RuntimeOptions, SecurityOptions, ServiceTask};
use crate::model::{RunOrigin, Tenant, Writes};
use crate::reason::EndReason;
use crate::time::Millis;

pub use berth_transfer_spec::{document, provenance};

pub use crate::model::Labels;

/// The directory, relative to the working directory, that holds the spec of a transfer.
pub const TRANSFER_DIR: &str = ".transfer";
/// The file that lists the values in a directory of outputs.
pub const VALUES_FILE: &str = "values";

/// The maximum encoded size of a [`Launch`], in bytes.
pub const LAUNCH_BYTES_MAX: usize = 1 << 20;
/// The maximum total size of the secret values in a [`Launch`], in bytes, counting every use.
pub const SECRET_BYTES_MAX: usize = 1 << 20;
/// Maximum size of one secret's value.
pub const SECRET_VALUE_BYTES_MAX: usize = 64 << 10;

/// The desired state of one attempt on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    pub attempt: AttemptHandle,
    /// A human-readable name that is also a valid file name: `<run>.<task>.<index>.<attempt>`.
    pub name: String,
    pub intent: Intent,
}

/// Whether an attempt should be started or stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Intent {
    Start(Box<Launch>),
    /// Stop the attempt, or do not start it. `grace` is the time between the stop signal and SIGKILL.
    Stop {
        grace: Millis,
        reason: EndReason,
    },
}

/// Everything a node needs to run an attempt, with all variables substituted. It is passed to the executors
/// unchanged, so a new field reaches them without further plumbing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Launch {
    pub program: Program,
    /// Berth's standard environment variables, followed by the spec's in declaration order.
    pub env: Vec<(String, String)>,
    /// The spec's environment variables that contain secrets.
    pub secret_env: Vec<(String, Vec<Part>)>,
    pub limits: Limits,
    /// The run's directory on the node, if the attempt uses it.
    pub run_dir: Option<String>,
    /// Whether the attempt depends on files that earlier tasks left in `run_dir`. If so, it fails to start
    /// when the directory is missing.
    pub needs_run_dir: bool,
    pub runtime: RuntimeOptions,
    /// How long the attempt may keep running while disconnected from the servers. `None` means no limit.
    pub disconnect_timeout: Option<Millis>,
    /// If set, the attempt is frozen instead of stopped when its disconnect timeout expires. It is killed unless a
    /// leader confirms it within this time (`docs/design/agent.md#freezing`).
    pub freeze_limit: Option<Millis>,
    pub labels: Labels,
    /// The number allocated to the run as its UID and GID. Only agents that run as root can switch to this
    /// user.
    pub user: Option<u32>,
    /// The tenant's UID. It owns the files that tasks write to the node's directories.
    pub tenant_user: Option<u32>,
    pub volumes: Vec<Volume>,
    /// Overrides for the container image's defaults.
    pub container: Container,
    /// The digest to which the container's image is pinned, as `sha256:<hex>`. It is `None` until a node has resolved the
    /// image's name.
    pub image_digest: Option<String>,
    /// The name of the directory that was uploaded with the spec: its owner's [`TenantKey`], a dot and its digest.
    pub upload: Option<String>,
    /// Files to create in the working directory before the attempt starts.
    pub files: Vec<LaunchFile>,
    pub security: SecurityOptions,
    /// Requested resources other than CPU and memory, in thousandths.
    pub resources: Vec<(String, u64)>,
    pub origin: Option<RunOrigin>,
    /// Whether the agent must request the attempt's inputs, which include a replacement for this launch spec.
    /// Until then, values from large lists are placeholders.
    pub needs_inputs: bool,
    /// Set if the attempt belongs to a service.
    pub service: Option<Arc<ServiceTask>>,
    /// Set if the attempt's tenant or run has services.
    pub discovery: Option<Discovery>,
    /// A container's command with its values apart, if the image's entrypoint decides how they must be escaped.
    pub unescaped_command: Vec<Vec<Segment>>,
    /// Whether a secret of the attempt's run is a reference to another store, which the node has to resolve.
    pub has_references: bool,
}

impl Launch {
    /// Returns the persistent locations that the attempt can write to.
    pub fn writes(&self) -> Writes {
        Writes {
            volume: self.volumes.iter().any(|volume| !volume.read_only),
            run_dir: self.run_dir.is_some(),
        }
    }

    /// Returns the grace period for stopping the attempt when its disconnect timeout expires. Transfers are
    /// killed immediately, because they resume on another node and must not run their cleanup, such as
    /// cancelling a remote job.
    pub fn disconnect_grace(&self) -> Millis {
        match self.program {
            Program::Transfer => Millis(0),
            Program::Exec { .. }
            | Program::Container { .. }
            | Program::Python { .. }
            | Program::Fake { .. } => self.runtime.stop_grace,
        }
    }
}

canonical!(Launch {
    1: program,
    2: env,
    3: limits,
    4: run_dir,
    5: runtime,
    6: disconnect_timeout,
    7: labels,
    8: needs_run_dir,
    9: user,
    10: volumes,
    11: container,
    12: upload,
    13: files,
    14: security,
    15: resources,
    16: tenant_user,
    17: origin,
    18: secret_env,
    19: needs_inputs,
    20: service,
    21: discovery,
    22: image_digest,
    23: freeze_limit,
    24: unescaped_command since 2,
    25: has_references since 2,
});

canonical!(enum Segment { 1: Text(text), 2: Value(value), 3: Secret { 1: name, 2: is_raw } });
canonical!(SegmentValue { 1: variable, 2: items, 3: shape, 4: origin, 5: was_code });
canonical!(enum Shape { 1: Single, 2: Words, 3: Each });
canonical!(enum Origin { 1: Free, 2: Typed, 3: Berth, 4: Raw });

/// The name under which a node receives the attempt's token for the API. A stored secret's name has no colon.
pub const API_TOKEN_SECRET: &str = "api:token";

/// Returns the name under which a node receives a connection that the task's tenant has inherited.
pub fn inherited_secret_name(name: &str) -> String {
    format!("inherited:{name}")
}

/// Returns the name under which a node receives a secret's escaped value. A stored secret's name has no colon.
pub fn escaped_secret_name(name: &str, escape: Escape) -> String {
    format!("{name}:{}", escape.as_str())
}

/// Returns the escaped values that a launch spec needs, given the plain ones.
pub fn escaped_secrets(launch: &Launch, plain: &[(String, String)]) -> Vec<(String, String)> {
    let mut needed = BTreeSet::new();
    for file in &launch.files {
        let FileSource::SecretText(parts) = &file.source else { continue };
        needed.extend(
            parts.iter().filter_map(|part| if let Part::Secret(name) = part { Some(name) } else { None }),
        );
    }

    let variants = plain.iter().flat_map(|(name, value)| Escape::ALL.map(|escape| (name, value, escape)));
    let escaped = variants.filter_map(|(name, value, escape)| {
        let name = escaped_secret_name(name, escape);
        needed.contains(&name).then(|| (name, escape.apply(value)))
    });
    escaped.collect()
}

/// How a node identifies the owner of files and routes, written as `NAME.ID`. The ID keeps them from a later tenant
/// of the same name. Policies and shares go by the name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TenantKey {
    pub name: String,
    pub id: TenantId,
}

impl TenantKey {
    pub fn of(tenant: &Tenant) -> TenantKey {
        TenantKey { name: tenant.name.clone(), id: tenant.id }
    }

    /// Returns the owner of a directory entry named `NAME.ID` or `NAME.ID.REST`.
    pub fn of_entry(entry: &str) -> Option<TenantKey> {
        let mut parts = entry.split('.');
        let name = parts.next()?.to_owned();
        let id = parts.next()?.parse().ok()?;
        Some(TenantKey { name, id })
    }
}

impl fmt::Display for TenantKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.name, self.id)
    }
}

impl Labels {
    pub fn tenant_key(&self) -> TenantKey {
        TenantKey { name: self.tenant.clone(), id: self.tenant_id }
    }
}

/// An attempt's part in service discovery (`docs/design/services.md#names`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Discovery {
    /// Whether the run has names of its own, in addition to its tenant's.
    pub run_scoped: bool,
    /// The name under which other tasks reach the attempt.
    pub name: Option<InstanceName>,
}

canonical!(Discovery { 1: run_scoped, 2: name });

impl Discovery {
    /// The node attribute that holds the address at which a proxy accepts connections from other proxies.
    pub const PROXY_ATTRIBUTE: &'static str = "berth.proxy";
    /// The node attribute that lists the nodes whose proxies this node's proxy cannot reach, separated by commas.
    pub const UNREACHABLE_ATTRIBUTE: &'static str = "berth.unreachable_nodes";
    /// The node attribute that lists the published ports that the proxy cannot open, separated by commas.
    pub const OCCUPIED_ATTRIBUTE: &'static str = "berth.occupied_ports";
    /// The node attribute that lists the published ports that have recently been at a connection limit, separated by commas.
    pub const SATURATED_ATTRIBUTE: &'static str = "berth.saturated_ports";
    /// The node attribute that says what the host's firewall keeps tasks from reaching, and how to admit them.
    pub const FIREWALL_ATTRIBUTE: &'static str = "berth.firewall";

    /// Returns the items of one of the attributes that hold lists.
    pub fn listed<'a>(
        attributes: &'a BTreeMap<String, String>,
        name: &str,
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        attributes.get(name).into_iter().flat_map(|list| list.split(','))
    }

    /// Returns the number that identifies a run's names among those of its tenant.
    pub fn scope_of(run: RunId) -> u64 {
        u64::try_from(run.0 >> 64).unwrap_or_default()
    }
}

/// The name of an instance, or of a task in a run with services.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceName {
    /// For example, `web-0`.
    pub hostname: String,
    pub virtual_ip: VirtualIp,
}

canonical!(InstanceName { 1: hostname, 2: virtual_ip });

impl InstanceName {
    /// Returns the hostname of one index of a service or step.
    pub fn format(name: &str, index: u32) -> String {
        format!("{name}-{index}")
    }
}

/// An address in 198.19.0.0/16. It has a meaning only within one tenant or run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct VirtualIp {
    /// The last two bytes.
    pub host: u16,
}

canonical!(VirtualIp { 1: host });

impl VirtualIp {
    /// All virtual IP addresses, in CIDR notation.
    pub const RANGE: &'static str = "198.19.0.0/16";
    /// Where each node's proxy accepts redirected connections. Tasks know it as `berth`.
    pub const PROXY: VirtualIp = VirtualIp { host: 1 };

    pub fn address(self) -> Ipv4Addr {
        let [high, low] = self.host.to_be_bytes();
        Ipv4Addr::new(198, 19, high, low)
    }

    pub fn from_address(address: Ipv4Addr) -> Option<VirtualIp> {
        let [198, 19, high, low] = address.octets() else { return None };
        Some(VirtualIp { host: u16::from_be_bytes([high, low]) })
    }
}

/// A part of a string that contains secrets. The node concatenates the parts and never searches them, so no
/// text can refer to a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Text(String),
    /// The value of the secret with this name.
    Secret(String),
}

canonical!(enum Part { 1: Text(text), 2: Secret(name) });

/// A file to create before the attempt starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaunchFile {
    /// The file's path, relative to the working directory. In a container, it can also be absolute.
    pub path: String,
    pub executable: bool,
    pub source: FileSource,
}

canonical!(LaunchFile { 1: path, 2: executable, 3: source });

/// The source of a file's contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileSource {
    Text(String),
    /// A file that the node downloads. `sha256` is hex-encoded. With `unpack`, the download is an archive to
    /// extract.
    Download {
        url: String,
        sha256: String,
        unpack: bool,
    },
    /// Text that contains secrets. The node keeps the file in memory.
    SecretText(Vec<Part>),
    /// Outputs of an upstream task, which are among the attempt's inputs. With `unpack`, it is one archive to
    /// extract.
    Output {
        directory: bool,
        unpack: bool,
    },
}

canonical!(enum FileSource {
    1: Text(text),
    2: Download { 1: url, 2: sha256, 3: unpack },
    3: SecretText(parts),
    4: Output { 1: directory, 2: unpack },
});

/// A directory on the node that outlives the attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// The directory name within the node's volume root.
    pub dir: String,
    /// The mount point inside the task.
    pub path: String,
    pub read_only: bool,
    /// Whether the volume has been created. If so, the task must not start without it.
    pub exists: bool,
}

canonical!(Volume { 1: dir, 2: path, 3: read_only, 4: exists });

/// The workload of an attempt, with all variables substituted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Program {
    /// A command that runs on the host.
    Exec { command: Vec<String> },
    /// A container. If `command` is empty, the image's default command is used.
    Container { image: String, command: Vec<String> },
    /// Simulated work.
    Fake { runs_for: Millis, exit_code: i32, output: String },
    /// A transfer between stores, described by the files in [`TRANSFER_DIR`].
    Transfer,
    /// A Python program. The node chooses the interpreter and provides the dependencies.
    Python { python: Python, args: Vec<String> },
}

canonical!(enum Program {
    1: Exec { 1: command },
    2: Container { 1: image, 2: command },
    3: Fake { 1: runs_for, 2: exit_code, 3: output },
    4: Transfer,
    5: Python { 1: python, 2: args },
});

/// Resource limits enforced on an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Requested CPU in millicores, if any.
    pub cpu_milli: Option<u64>,
    /// The memory limit in bytes, above which the attempt is OOM-killed. `None` if the task requests no
    /// memory.
    pub memory_max: Option<u64>,
    /// The maximum number of processes and threads.
    pub pids: u64,
    /// The hard CPU limit in millicores, if any.
    pub cpu_max: Option<u64>,
    /// The disk limit in bytes, above which the attempt is killed.
    pub disk_max: Option<u64>,
}

canonical!(Limits { 1: cpu_milli, 2: memory_max, 3: pids, 4: cpu_max, 5: disk_max });

impl Program {
    /// Returns the executor that runs this program.
    pub fn kind(&self) -> ExecutorKind {
        match self {
            Program::Exec { .. } | Program::Python { .. } | Program::Transfer => ExecutorKind::Exec,
            Program::Container { .. } => ExecutorKind::Container,
            Program::Fake { .. } => ExecutorKind::Fake,
        }
    }
}
