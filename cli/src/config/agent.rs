//! The section `[agent]`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use berth_types::model::{DEFAULT_POOL, POOL_ATTRIBUTE};
use berth_types::name::Named;
use berth_types::resources::{CPU, MEMORY, NamedResources};
use serde::{Deserialize, Serialize};

use crate::args::duration::Span;
use crate::session::local_socket;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Agent {
    /// The node's name; `None` for the host's name.
    pub(crate) name: Option<String>,
    /// The pool of the node; `None` for the attribute `pool`, or else `default`.
    pub(crate) pool: Option<String>,
    /// The servers, as HOST:PORT of their addresses for clients, or `unix:` and the path of a socket on this machine.
    pub(crate) servers: Vec<String>,
    /// The file with the agent's token, of the role `node`. Only the agent may read it.
    pub(crate) token_file: Option<PathBuf>,
    /// The address of `/metrics`.
    pub(crate) metrics_listen: SocketAddr,
    /// Allows `metrics_listen` to be an address that other machines can reach.
    pub(crate) metrics_public: bool,
    /// Holds the journal, the attempts and their logs.
    pub(crate) data_dir: PathBuf,
    /// How this new agent joins a cluster: what `berth operator join-token` has printed.
    pub(crate) join: Option<String>,
    /// A directory that other nodes see too. It holds the directories of runs; `None` puts them below
    /// `data_dir`.
    pub(crate) shared_dir: Option<PathBuf>,
    /// The name of the shared directory. Nodes with equal names share one directory.
    pub(crate) shared_name: String,
    /// The executors that the node offers: `exec`, `docker`, and `fake` for trying things out.
    pub(crate) executors: Vec<String>,
    /// The cores that the node offers, such as `4` or `500m`; `None` for those of the machine, less a
    /// reserve.
    pub(crate) cpu: Option<String>,
    /// The memory that the node offers, such as `1.5Gi`; `None` for that of the machine, less a reserve.
    pub(crate) memory: Option<String>,
    /// The cores that the machine keeps for its other work; `None` for `100m`.
    pub(crate) reserved_cpu: Option<String>,
    /// The memory that the machine keeps for its other work; `None` for 5 % and at least 256 MiB.
    pub(crate) reserved_memory: Option<String>,
    /// What else the node offers, such as `gpu`: a number, or the paths of devices, separated by commas. Each device is then
    /// for one task at a time.
    pub(crate) resources: BTreeMap<String, String>,
    /// Facts about the node, such as `class`. They replace the machine's own facts of the same name.
    pub(crate) attributes: BTreeMap<String, String>,
    /// The control group of this agent below the mount; `None` for `berth-NAME`. Two agents on one machine
    /// need different groups.
    pub(crate) cgroup: Option<String>,
    /// The socket of the Docker engine; `None` for that of `DOCKER_HOST`, or else the default one.
    pub(crate) docker_socket: Option<String>,
    /// The file with the logins for registries of images, in the form that `docker login` writes.
    pub(crate) registry_logins: Option<PathBuf>,
    /// How long images that the agent has pulled are kept after their last use.
    pub(crate) keep_images: Span,
    /// The space that pulled images may take, such as `50Gi`. Those that were not used for the longest time go first.
    pub(crate) image_space: String,
    /// The most that one tenant may have on the disk of `data_dir`, such as `100Gi`; `None` for half of the disk, but
    /// only while the disk is short.
    pub(crate) tenant_disk: Option<String>,
    /// The space that is held back for the others in case a tenant fills the disk, or `none`. `None` for a tenth of the disk,
    /// and at most 1 GiB.
    pub(crate) disk_reserve: Option<String>,
    /// How long the logs of attempts that succeeded are kept.
    pub(crate) keep_logs: Span,
    /// How long the logs of attempts that failed are kept.
    pub(crate) keep_failed_logs: Span,
    /// Does the same as `metrics_public`.
    pub(crate) insecure: bool,
}

impl Default for Agent {
    fn default() -> Agent {
        Agent {
            name: None,
            pool: None,
            servers: vec![local_socket::address(&local_socket::own_socket())],
            token_file: None,
            join: None,
            metrics_listen: (Ipv4Addr::LOCALHOST, 7073).into(),
            metrics_public: false,
            data_dir: "/var/lib/berth/agent".into(),
            shared_dir: None,
            shared_name: "shared".to_owned(),
            executors: vec!["exec".to_owned(), "docker".to_owned()],
            cpu: None,
            memory: None,
            reserved_cpu: None,
            reserved_memory: None,
            resources: BTreeMap::new(),
            attributes: BTreeMap::new(),
            cgroup: None,
            docker_socket: None,
            registry_logins: None,
            keep_images: Span::from_secs(14 * 24 * 3600),
            image_space: "50Gi".to_owned(),
            tenant_disk: None,
            disk_reserve: None,
            keep_logs: Span::from_secs(7 * 24 * 3600),
            keep_failed_logs: Span::from_secs(30 * 24 * 3600),
            insecure: false,
        }
    }
}

impl Agent {
    /// The operator's facts about the node, with its pool.
    pub(crate) fn all_attributes(&self) -> BTreeMap<String, String> {
        let pool =
            self.pool.as_ref().or(self.attributes.get(POOL_ATTRIBUTE)).map_or(DEFAULT_POOL, String::as_str);
        self.attributes.clone().into_iter().chain([(POOL_ATTRIBUTE.to_owned(), pool.to_owned())]).collect()
    }

    /// The offered CPU in thousandths of a core; `None` if it is not set.
    pub(crate) fn cpu_milli(&self) -> Result<Option<u64>, String> {
        offered(CPU, self.cpu.as_deref())
    }

    pub(crate) fn reserved_cpu_milli(&self) -> Result<Option<u64>, String> {
        reserved(CPU, self.reserved_cpu.as_deref(), self.cpu.as_deref())
    }

    pub(crate) fn reserved_memory_bytes(&self) -> Result<Option<u64>, String> {
        reserved(MEMORY, self.reserved_memory.as_deref(), self.memory.as_deref())
    }

    pub(crate) fn tenant_disk_bytes(&self) -> Result<Option<u64>, String> {
        offered(MEMORY, self.tenant_disk.as_deref())
    }

    pub(crate) fn disk_reserve_bytes(&self) -> Result<Option<u64>, String> {
        let text = self.disk_reserve.as_deref();
        if text == Some("none") { Ok(Some(0)) } else { offered(MEMORY, text) }
    }

    /// The bytes that images may take.
    pub(crate) fn image_bytes(&self) -> Result<u64, String> {
        berth_spec::parse_amount(MEMORY, &self.image_space).map_err(|error| error.to_string())
    }

    /// The other resources that the node offers, in thousandths, and the devices that some of them are.
    pub(crate) fn other_resources(&self) -> Result<(NamedResources, BTreeMap<String, Vec<String>>), String> {
        let (mut amounts, mut devices) = (NamedResources::new(), BTreeMap::new());
        for (name, value) in &self.resources {
            if [CPU, MEMORY].contains(&name.as_str()) || !Named::Resource.fits(name) {
                return Err(format!("`{name}` cannot be set here"));
            }
            let amount = if value.starts_with('/') {
                let paths: Vec<String> = value.split(',').map(|path| path.trim().to_owned()).collect();
                let count = paths.len() as u64 * 1000;
                devices.insert(name.clone(), paths);
                count
            } else {
                berth_spec::parse_amount(name, value).map_err(|error| error.to_string())?
            };
            amounts.insert(name.clone(), amount);
        }
        Ok((amounts, devices))
    }

    /// The offered memory in bytes; `None` if it is not set.
    pub(crate) fn memory_bytes(&self) -> Result<Option<u64>, String> {
        offered(MEMORY, self.memory.as_deref())
    }
}

fn reserved(resource: &str, text: Option<&str>, offer: Option<&str>) -> Result<Option<u64>, String> {
    if text.is_some() && offer.is_some() {
        return Err(format!("`agent.{resource}` already says what tasks get; set only one of the two"));
    }
    offered(resource, text)
}

fn offered(resource: &str, text: Option<&str>) -> Result<Option<u64>, String> {
    text.map(|text| berth_spec::parse_amount(resource, text.trim()))
        .transpose()
        .map_err(|error| error.to_string())
}
