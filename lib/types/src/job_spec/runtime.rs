//! The runtime environment of a task: timeouts, network mode, container options, files and volumes.

use std::collections::BTreeSet;

use super::ExecutorKind;
use crate::encoding::canonical::canonical;
use crate::job_spec::template::Template;
use crate::time::Millis;

/// What a node has to know while it runs an attempt. It reaches the agent and its executors unchanged. So a
/// new field belongs here if it matters to them and contains no variables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handling {
    /// How long one attempt may run, by the node's boot clock. `None` for no limit.
    pub timeout: Option<Millis>,
    /// The time between the request to stop and the kill.
    pub stop_grace: Millis,
    /// What the task reaches. `None` if its spec does not say: it gets what its node can give.
    pub network: Option<Network>,
}

canonical!(Handling { 1: timeout, 2: stop_grace, 3: network });

/// What a task reaches through the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Network {
    /// Nothing but itself.
    None,
    /// Other machines, from a network of its own.
    Outbound,
    /// All that its node reaches, and every service of the node. Only nodes whose policy allows that run the task.
    Host,
}

canonical!(enum Network { 1: None, 2: Outbound, 3: Host });

impl Network {
    pub const ALL: [Network; 3] = [Network::None, Network::Outbound, Network::Host];

    /// The word in specs.
    pub fn word(self) -> &'static str {
        match self {
            Network::None => "none",
            Network::Outbound => "outbound",
            Network::Host => "host",
        }
    }
}

/// What a node does with an attempt while it has no contact to the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnDisconnect {
    /// The attempt goes on. The servers start another one elsewhere as soon as the lease of its node has run
    /// out. Both may run at the same time.
    Replace,
    /// The attempt is stopped after this time, which is at least [`STOP_AFTER_MIN`] in new specs. The servers
    /// start another attempt only when this one must be gone.
    StopAfter(Millis),
    /// The attempt goes on without a limit. The servers start another one only when an operator declares the
    /// machine dead.
    KeepRunning,
}

/// The shortest time without contact after which an attempt can be stopped: the lease of a node. Between two
/// heartbeats a node hears nothing from the servers, and that is no reason to stop an attempt.
pub const STOP_AFTER_MIN: Millis = Millis(5_000);

canonical!(enum OnDisconnect { 1: Replace, 2: StopAfter(span), 3: KeepRunning });

impl OnDisconnect {
    /// How long an attempt goes on without contact; `None` for no limit.
    pub fn leash(self) -> Option<Millis> {
        match self {
            OnDisconnect::StopAfter(span) => Some(span),
            OnDisconnect::Replace | OnDisconnect::KeepRunning => None,
        }
    }
}

/// The most ports, and the most directories in memory, of one container.
pub const PORTS_MAX: usize = 32;

/// What the spec of a task adds to the image of its container.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Container {
    /// Runs in place of the image's entrypoint. Empty for that of the image.
    pub entrypoint: Vec<String>,
    /// `None` for that of the image, or else the task's own directory.
    pub work_dir: Option<String>,
    /// Directories in memory. They are empty at the start, and count as memory of the task.
    pub tmpfs: Vec<String>,
    /// The bytes of `/dev/shm`. `None` for what the engine gives.
    pub shared_memory: Option<u64>,
    /// True if the container can change its own copy of the image.
    pub writable: bool,
    /// Ports that others reach through the node.
    pub ports: Vec<Port>,
}

canonical!(Container { 1: entrypoint, 2: work_dir, 3: tmpfs, 4: shared_memory, 5: writable, 6: ports });

/// A port on which a container listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    pub name: String,
    pub container: u16,
    /// The port of the node that leads to it. `None` for any free one.
    pub node: Option<u16>,
    pub udp: bool,
}

canonical!(Port { 1: name, 2: container, 3: node, 4: udp });

/// The most files of one task.
pub const FILES_MAX: usize = 64;
/// The longest path of a file, in bytes.
pub const FILE_PATH_BYTES_MAX: usize = 1_024;
/// The longest name of a file or directory, in bytes.
const NAME_BYTES_MAX: usize = 255;

/// A file that is there when the task begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFile {
    /// From the working directory on.
    pub path: String,
    pub executable: bool,
    pub content: FileContent,
}

canonical!(TaskFile { 1: path, 2: executable, 3: content });

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FileContent {
    /// This text, in which variables are replaced.
    Text(Template),
    /// What the node finds at an address.
    Download {
        url: Template,
        /// The SHA-256 of what is there, in hexadecimal digits.
        sha256: String,
        /// It is an archive, and the path a directory with what is in it.
        unpack: bool,
    },
}

canonical!(enum FileContent { 1: Text(text), 2: Download { 1: url, 2: sha256, 3: unpack } });

impl TaskFile {
    pub fn template(&self) -> &Template {
        match &self.content {
            FileContent::Text(text) => text,
            FileContent::Download { url, .. } => url,
        }
    }

    /// Says what is wrong with a path. `None` if it is good.
    pub fn path_mistake(path: &str) -> Option<&'static str> {
        if path.len() > FILE_PATH_BYTES_MAX || path.split('/').any(|name| name.len() > NAME_BYTES_MAX) {
            Some("is too long")
        } else if path.starts_with('/') {
            Some("is a full path: files are below the working directory of the task")
        } else if path.split('/').any(|part| matches!(part, "" | "." | "..") || part.contains('\0')) {
            Some("is not in its plain form, such as conf/app.ini")
        } else {
            None
        }
    }

    /// Says why a task of this kind cannot have these files together. `None` if it can.
    pub fn list_mistake(files: &[TaskFile], kind: ExecutorKind) -> Option<String> {
        let mut paths = BTreeSet::new();
        if let Some(twice) = files.iter().find(|file| !paths.insert(file.path.as_str())) {
            return Some(format!("`{}` is there twice", twice.path));
        }
        for TaskFile { path, content, .. } in files {
            if let Some((end, _)) = path.match_indices('/').find(|(end, _)| paths.contains(&path[..*end])) {
                return Some(format!("`{path}` cannot be below the file `{}`", &path[..end]));
            }
            if kind == ExecutorKind::Docker && matches!(content, FileContent::Download { .. }) {
                return Some(format!(
                    "`{path}` cannot be fetched for a container: put it in the image, or have an `exec` task before this \
                     one leave it in `${{run.dir}}`"
                ));
            }
        }
        None
    }

    /// True if a text is the SHA-256 of something, in hexadecimal digits.
    pub fn is_sha256(text: &str) -> bool {
        text.len() == 64 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
    }
}

/// The most volumes of one task.
pub const VOLUMES_MAX: usize = 32;
/// The longest path at which a task sees a volume, in bytes.
pub const VOLUME_PATH_BYTES_MAX: usize = 1_024;
/// What the system itself shows to a task.
const OF_SYSTEM: [&str; 3] = ["/dev", "/proc", "/sys"];

/// A volume of the tenant that a task uses. It is made for the first task that names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeUse {
    pub name: String,
    /// Where the task sees it.
    pub path: String,
    pub read_only: bool,
}

canonical!(VolumeUse { 1: name, 2: path, 3: read_only });

impl VolumeUse {
    /// Says what is wrong with a path at which a task is to see a volume. `None` if it is good.
    pub fn path_mistake(path: &str) -> Option<&'static str> {
        let mut parts = path.split('/');
        if path.len() > VOLUME_PATH_BYTES_MAX {
            Some("is too long")
        } else if parts.next() != Some("") || path.len() < 2 {
            Some("is not the full path of a directory, such as /data")
        } else if parts.any(|part| matches!(part, "" | "." | "..") || part.contains('\0')) {
            Some("is not in its plain form, such as /data/orders")
        } else if OF_SYSTEM
            .iter()
            .any(|dir| path.strip_prefix(dir).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')))
        {
            Some("belongs to the system")
        } else {
            None
        }
    }
}

impl VolumeUse {
    /// Says what is wrong with the volumes of one task together. `None` if they are good.
    pub fn list_mistake(volumes: &[VolumeUse]) -> Option<String> {
        if volumes.len() > VOLUMES_MAX {
            return Some(format!("a task can use {VOLUMES_MAX} volumes at most"));
        }
        for (place, volume) in volumes.iter().enumerate() {
            for other in &volumes[..place] {
                if other.name == volume.name {
                    return Some(format!("volume `{}` is named twice", volume.name));
                }
                let (one, two) = (format!("{}/", other.path), format!("{}/", volume.path));
                if one.starts_with(&two) || two.starts_with(&one) {
                    return Some(format!("{} and {} are one in the other", other.path, volume.path));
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
    fn files_that_exclude_each_other_are_refused() {
        let content = |fetched| match fetched {
            false => FileContent::Text(Template::parse("x").unwrap()),
            true => FileContent::Download {
                url: Template::parse("https://x").unwrap(),
                sha256: "0".repeat(64),
                unpack: false,
            },
        };
        let mistake = |paths: &[&str], kind, fetched| {
            let file = |path: &&str| TaskFile {
                path: (*path).to_owned(),
                executable: false,
                content: content(fetched),
            };
            TaskFile::list_mistake(&paths.iter().map(file).collect::<Vec<_>>(), kind)
        };
        assert_eq!(mistake(&["a", "a-b", "b/a", "b/c"], ExecutorKind::Exec, true), None);
        assert!(mistake(&["a", "b", "a"], ExecutorKind::Exec, false).unwrap().contains("twice"));
        let below = mistake(&["a/b/c", "a-b", "a/b"], ExecutorKind::Exec, false).unwrap();
        assert_eq!(below, "`a/b/c` cannot be below the file `a/b`");
        assert_eq!(mistake(&["a"], ExecutorKind::Docker, false), None);
        assert!(mistake(&["a"], ExecutorKind::Docker, true).unwrap().contains("image"));
        assert!(TaskFile::path_mistake(&format!("a/{}", "n".repeat(256))).is_some());
    }

    #[test]
    fn a_volume_is_seen_at_a_plain_path_outside_of_the_system() {
        for good in ["/data", "/var/lib/postgresql/data", "/process", "/tmp/x"] {
            assert_eq!(VolumeUse::path_mistake(good), None, "{good}");
        }
        for bad in
            ["", "/", "data", "/a/", "/a//b", "/a/../b", "/./a", "/proc", "/sys/fs", "/dev/shm", "/a\0"]
        {
            assert!(VolumeUse::path_mistake(bad).is_some(), "{bad}");
        }
    }
}
