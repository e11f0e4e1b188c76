//! The runtime environment of a task: timeouts, network mode, container options, files and volumes.

use std::collections::BTreeSet;

use super::{ExecutorKind, REPLICAS_MAX};
use crate::encoding::canonical::canonical;
use crate::job_spec::template::Template;
use crate::model::Role;
use crate::name::NameKind;
use crate::time::Millis;

/// Options that a node applies while running an attempt. They are passed unchanged to the agent and its
/// executors, so add new settings here if they contain no template variables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RuntimeOptions {
    /// The maximum duration of one attempt, measured on the node's boot clock.
    pub timeout: Option<Millis>,
    /// The time between the stop signal and SIGKILL.
    pub stop_grace: Millis,
    /// The network mode. `None` uses the node's default.
    pub network: Option<Network>,
    pub stop: StopOptions,
    /// The role of the attempt's token for the API. `None` gives it neither a token nor a way to the servers.
    pub api: Option<Role>,
}

canonical!(RuntimeOptions { 1: timeout, 2: stop_grace, 3: network, 4: stop, 5: api since 2 });

impl RuntimeOptions {
    /// The `stop_grace` of a task that does not set it.
    pub const STOP_GRACE: Millis = Millis::from_secs(10);
    /// The roles that a task can ask for.
    pub const API_ROLES: [Role; 2] = [Role::Viewer, Role::Submitter];
}

/// How a task is asked to stop, whatever the reason for the stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StopOptions {
    /// `None` uses the `STOPSIGNAL` of the task's image, or else SIGTERM.
    pub signal: Option<StopSignal>,
    pub scope: StopScope,
}

canonical!(StopOptions { 1: signal, 2: scope });

impl StopOptions {
    /// Returns an error message if the executor does not support these options.
    pub fn validation_error_for(self, kind: ExecutorKind) -> Option<String> {
        let is_supported = matches!(kind, ExecutorKind::Exec | ExecutorKind::Container);
        if is_supported || self == StopOptions::default() {
            return None;
        }

        Some(
            "only `exec` and `container` tasks support `stop_signal` and `stop_scope`; remove them"
                .to_owned(),
        )
    }
}

/// The signal that asks a task to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopSignal {
    Term,
    Int,
    Hup,
    Quit,
    Usr1,
    Usr2,
    Winch,
}

canonical!(enum StopSignal { 0: Term, 1: Int, 2: Hup, 3: Quit, 4: Usr1, 5: Usr2, 6: Winch });

impl StopSignal {
    pub const ALL: [StopSignal; 7] = [
        StopSignal::Term,
        StopSignal::Int,
        StopSignal::Hup,
        StopSignal::Quit,
        StopSignal::Usr1,
        StopSignal::Usr2,
        StopSignal::Winch,
    ];

    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            StopSignal::Term => "SIGTERM",
            StopSignal::Int => "SIGINT",
            StopSignal::Hup => "SIGHUP",
            StopSignal::Quit => "SIGQUIT",
            StopSignal::Usr1 => "SIGUSR1",
            StopSignal::Usr2 => "SIGUSR2",
            StopSignal::Winch => "SIGWINCH",
        }
    }
}

/// The processes that receive a task's stop signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum StopScope {
    /// Every process of the task.
    #[default]
    All,
    /// Only the process that the task's command started.
    Main,
}

canonical!(enum StopScope { 0: All, 1: Main });

impl StopScope {
    pub const ALL: [StopScope; 2] = [StopScope::All, StopScope::Main];

    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            StopScope::All => "all",
            StopScope::Main => "main",
        }
    }
}

/// The network mode of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Network {
    /// Loopback only.
    None,
    /// A private network namespace with outbound access to other hosts.
    Outbound,
    /// The host's network, including its local services. Requires a node whose policy allows it.
    Host,
}

canonical!(enum Network { 1: None, 2: Outbound, 3: Host });

impl Network {
    pub const ALL: [Network; 3] = [Network::None, Network::Outbound, Network::Host];

    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            Network::None => "none",
            Network::Outbound => "outbound",
            Network::Host => "host",
        }
    }
}

/// The behavior of an attempt while its node is disconnected from the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnDisconnect {
    /// The attempt keeps running. The servers start a replacement as soon as the node's lease expires, so the
    /// two may overlap.
    Replace,
    /// The attempt is stopped after this timeout, which must be at least [`STOP_AFTER_MIN`] in new specs. The
    /// servers start a replacement only once it is guaranteed to have stopped.
    StopAfter(Millis),
    /// The attempt keeps running indefinitely. It is replaced only after an operator declares the host dead.
    KeepRunning,
}

/// The minimum disconnect timeout, equal to the node lease. A shorter one could expire in the normal gap
/// between two heartbeats.
pub const STOP_AFTER_MIN: Millis = Millis(5_000);

canonical!(enum OnDisconnect { 1: Replace, 2: StopAfter(span), 3: KeepRunning });

impl OnDisconnect {
    /// Returns the disconnect timeout, or `None` if there is no limit.
    pub fn disconnect_timeout(self) -> Option<Millis> {
        match self {
            OnDisconnect::StopAfter(timeout) => Some(timeout),
            OnDisconnect::Replace | OnDisconnect::KeepRunning => None,
        }
    }
}

/// The maximum number of ports, and of tmpfs mounts, per container.
pub const PORTS_MAX: usize = 32;

/// Container options that override or extend the image.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Container {
    /// Overrides the image's entrypoint. An empty list clears it.
    pub entrypoint: Option<Vec<String>>,
    /// The container's working directory. Defaults to the image's.
    pub work_dir: Option<String>,
    /// Paths to mount as tmpfs. Their contents count toward the task's memory.
    pub tmpfs: Vec<String>,
    /// The size of `/dev/shm` in bytes. `None` uses Docker's default.
    pub shared_memory: Option<u64>,
    /// Ports to publish on the node.
    pub ports: Vec<Port>,
    /// The name of the tenant's secret that holds the credentials for the image's registry.
    pub pull_secret: Option<String>,
}

canonical!(Container { 1: entrypoint, 2: work_dir, 3: tmpfs, 4: shared_memory, 5: ports, 6: pull_secret });

impl Container {
    /// Converts `[""]`, with which Docker clears an image's entrypoint, to an empty list.
    pub fn normalize_entrypoint(words: Vec<String>) -> Vec<String> {
        if words == [""] { Vec::new() } else { words }
    }

    /// Returns an error message if `path` is not a valid working directory.
    pub fn work_dir_error(path: &str) -> Option<&'static str> {
        if path == "/" { None } else { VolumeMount::path_error(path) }
    }
}

/// A port on which a container listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    pub name: String,
    pub container: u16,
    /// The host port. `None` picks a free one.
    pub node: Option<u16>,
    pub udp: bool,
}

canonical!(Port { 1: name, 2: container, 3: node, 4: udp });

/// The maximum number of files per task.
pub const FILES_MAX: usize = 1_024;
/// The maximum length of a file path, in bytes.
pub const FILE_PATH_BYTES_MAX: usize = 1_024;
/// The maximum length of a path component, in bytes.
const NAME_BYTES_MAX: usize = 255;

/// A file to create before the task starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFile {
    /// The file's path, relative to the working directory. In a container, it can also be absolute.
    pub path: String,
    pub executable: bool,
    pub content: FileContent,
}

canonical!(TaskFile { 1: path, 2: executable, 3: content });

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileContent {
    /// Inline text, subject to variable substitution.
    Text(Template),
    /// A file that the node downloads.
    Download {
        url: Template,
        /// The expected SHA-256 checksum, hex-encoded.
        sha256: String,
        /// Extract the download as an archive into the directory at `path`.
        unpack: bool,
    },
    /// Outputs of an upstream task.
    Output {
        /// See [`Template::output_reference`].
        reference: Template,
        /// Create a directory with any number of values, instead of a file with one.
        directory: bool,
        /// Extract the one value, which is a file, as an archive into the directory at `path`.
        unpack: bool,
    },
}

canonical!(enum FileContent {
    1: Text(text),
    2: Download { 1: url, 2: sha256, 3: unpack },
    3: Output { 1: reference, 2: directory, 3: unpack },
});

impl TaskFile {
    pub fn template(&self) -> &Template {
        match &self.content {
            FileContent::Text(text) => text,
            FileContent::Download { url, .. } => url,
            FileContent::Output { reference, .. } => reference,
        }
    }

    /// Returns an error message if a task of this kind cannot have a file at `path`.
    pub fn path_error(path: &str, kind: ExecutorKind) -> Option<&'static str> {
        if path.len() > FILE_PATH_BYTES_MAX || path.split('/').any(|name| name.len() > NAME_BYTES_MAX) {
            return Some("is too long");
        }
        if path.starts_with('/') && kind != ExecutorKind::Container {
            return Some("is absolute: use a path relative to the task's working directory");
        }

        let relative = path.strip_prefix('/').unwrap_or(path);
        if relative.split('/').any(|part| matches!(part, "" | "." | "..") || part.contains('\0')) {
            return Some("is not a normalized path such as conf/app.ini");
        }

        let mut reserved = SYSTEM_DIRS.into_iter().chain([BERTH_DIR]);
        if reserved.any(|dir| is_within(path, dir) || is_within(dir, path)) {
            return Some("is reserved for the system");
        }
        None
    }

    /// Returns an error message if the files conflict with each other or with the executor.
    pub fn list_error(files: &[TaskFile], kind: ExecutorKind) -> Option<String> {
        let mut paths = BTreeSet::new();
        for file in files {
            if !paths.insert(file.path.as_str()) {
                return Some(format!("`{}` is listed twice", file.path));
            }
        }

        for TaskFile { path, content, .. } in files {
            if let Some(error) = TaskFile::path_error(path, kind) {
                return Some(format!("the path `{path:.64}` {error}"));
            }
            if let Some((end, _)) = path.match_indices('/').find(|(end, _)| paths.contains(&path[..*end])) {
                return Some(format!("`{path}` cannot be inside the file `{}`", &path[..end]));
            }
            if kind == ExecutorKind::Container && matches!(content, FileContent::Download { .. }) {
                return Some(format!(
                    "cannot download `{path}` for a container: add it to the image, or have an \
                     upstream `exec` task save it in `${{run.dir}}`"
                ));
            }
        }
        None
    }

    /// Returns whether `text` is a SHA-256 checksum in lowercase hex.
    pub fn is_sha256(text: &str) -> bool {
        text.len() == 64 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    }
}

/// The maximum number of volumes per task.
pub const VOLUMES_MAX: usize = 32;
/// The maximum length of a mount point, in bytes.
pub const VOLUME_PATH_BYTES_MAX: usize = 1_024;
/// System directories that a volume must not shadow.
const SYSTEM_DIRS: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The directory in which a container finds Berth's own files.
const BERTH_DIR: &str = "/run/berth";

/// Returns true if `path` is `dir` or lies below it. Both must be normalized.
fn is_within(path: &str, dir: &str) -> bool {
    path.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// A mount of a tenant volume. The volume is created on first use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeMount {
    /// The name as written. In a service it may contain [`VolumeMount::INDEX`]; see [`VolumeMount::name_for`].
    pub name: String,
    /// The mount point inside the task.
    pub path: String,
    pub read_only: bool,
    /// Whether the task may write to the volume beside the service that owns it, or beside other instances.
    pub shared: bool,
}

canonical!(VolumeMount { 1: name, 2: path, 3: read_only, 4: shared });

impl VolumeMount {
    /// The only variable that a volume's name can contain.
    pub const INDEX: &'static str = "${instance.index}";

    /// Returns true if `name` is a valid name for every instance. The highest index gives the longest name,
    /// so only that is checked.
    pub fn is_valid_name(name: &str) -> bool {
        NameKind::Object.is_valid(&name.replace(Self::INDEX, &(REPLICAS_MAX - 1).to_string()))
    }

    /// Returns true if the task writes to the volume, and has not declared that a service may do so too.
    pub fn is_exclusive(&self) -> bool {
        !self.read_only && !self.shared
    }

    /// Returns true if each instance of the service has its own volume.
    pub fn is_indexed(&self) -> bool {
        self.name.contains(Self::INDEX)
    }

    /// Returns the name of the volume that the instance with this index mounts.
    pub fn name_for(&self, index: u32) -> String {
        self.name.replace(Self::INDEX, &index.to_string())
    }

    /// Returns an error message if `path` is not a valid mount point.
    pub fn path_error(path: &str) -> Option<&'static str> {
        let mut parts = path.split('/');
        if path.len() > VOLUME_PATH_BYTES_MAX {
            Some("is too long")
        } else if parts.next() != Some("") || path.len() < 2 {
            Some("is not an absolute directory path such as /data")
        } else if parts.any(|part| matches!(part, "" | "." | "..") || part.contains('\0')) {
            Some("is not a normalized path such as /data/orders")
        } else if SYSTEM_DIRS.iter().any(|dir| is_within(path, dir)) {
            Some("is reserved for the system")
        } else {
            None
        }
    }

    /// Returns an error message if the mounts conflict with each other.
    pub fn list_error(volumes: &[VolumeMount]) -> Option<String> {
        if volumes.len() > VOLUMES_MAX {
            return Some(format!("a task can mount at most {VOLUMES_MAX} volumes"));
        }

        for (index, volume) in volumes.iter().enumerate() {
            for other in &volumes[..index] {
                if other.name == volume.name {
                    return Some(format!("volume `{}` is listed twice", volume.name));
                }
                if is_within(&other.path, &volume.path) || is_within(&volume.path, &other.path) {
                    return Some(format!("mount points {} and {} overlap", other.path, volume.path));
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_conflicting_files() {
        let content = |fetched: bool| {
            if !fetched {
                FileContent::Text(Template::parse("x").unwrap())
            } else {
                FileContent::Download {
                    url: Template::parse("https://x").unwrap(),
                    sha256: "0".repeat(64),
                    unpack: false,
                }
            }
        };
        let diagnostic = |paths: &[&str], kind, fetched| {
            let file = |path: &&str| TaskFile {
                path: (*path).to_owned(),
                executable: false,
                content: content(fetched),
            };
            TaskFile::list_error(&paths.iter().map(file).collect::<Vec<_>>(), kind)
        };
        assert_eq!(diagnostic(&["a", "a-b", "b/a", "b/c"], ExecutorKind::Exec, true), None);
        assert!(diagnostic(&["a", "b", "a"], ExecutorKind::Exec, false).unwrap().contains("twice"));
        let below = diagnostic(&["a/b/c", "a-b", "a/b"], ExecutorKind::Exec, false).unwrap();
        assert_eq!(below, "`a/b/c` cannot be inside the file `a/b`");
        assert_eq!(diagnostic(&["a"], ExecutorKind::Container, false), None);
        assert!(diagnostic(&["a"], ExecutorKind::Container, true).unwrap().contains("image"));
        assert!(TaskFile::path_error(&format!("a/{}", "n".repeat(256)), ExecutorKind::Exec).is_some());
    }

    #[test]
    fn only_containers_have_files_at_absolute_paths() {
        for good in ["/etc/nginx/conf.d/site.conf", "/a", "/run/berth2", "/device"] {
            assert_eq!(TaskFile::path_error(good, ExecutorKind::Container), None, "{good}");
            assert!(TaskFile::path_error(good, ExecutorKind::Exec).is_some(), "{good}");
        }
        for bad in ["/", "//a", "/a/", "/a/../b", "/proc/1", "/sys", "/dev/null", "/run", "/run/berth/x"] {
            assert!(TaskFile::path_error(bad, ExecutorKind::Container).is_some(), "{bad}");
        }
    }

    #[test]
    fn mount_point_must_be_normalized_and_not_reserved() {
        for good in ["/data", "/var/lib/postgresql/data", "/process", "/tmp/x"] {
            assert_eq!(VolumeMount::path_error(good), None, "{good}");
        }
        for bad in
            ["", "/", "data", "/a/", "/a//b", "/a/../b", "/./a", "/proc", "/sys/fs", "/dev/shm", "/a\0"]
        {
            assert!(VolumeMount::path_error(bad).is_some(), "{bad}");
        }
    }
}
