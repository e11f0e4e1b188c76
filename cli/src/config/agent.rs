//! The `[agent]` section.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use berth_types::model::{DEFAULT_POOL, POOL_ATTRIBUTE};
use berth_types::name::NameKind;
use berth_types::resources::{CPU, MEMORY, NamedResources};
use serde::{Deserialize, Serialize};

use super::Python;
use crate::args::duration::DurationArg;
use crate::session::local_socket;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Agent {
    /// Node name. If `None`, uses the hostname at the first start, which `data_dir` then keeps.
    pub(crate) name: Option<String>,
    /// Node pool to join. If `None`, uses the `pool` attribute, falling back to `default`.
    pub(crate) pool: Option<String>,
    /// Server addresses: HOST:PORT of the client listener, or `unix:` followed by the path of a local socket.
    pub(crate) servers: Vec<String>,
    /// Address to serve `/metrics` on.
    pub(crate) metrics_listen: SocketAddr,
    /// Allows `metrics_listen` to be a non-loopback address.
    pub(crate) metrics_public: bool,
    /// Address on which the service proxy accepts other nodes. If `None`, uses port 7074, or any port if that is
    /// taken: on all interfaces if the node has a certificate or is `insecure`, and otherwise on loopback.
    pub(crate) proxy_listen: Option<SocketAddr>,
    /// IP address at which other nodes reach the service proxy. If `None`, uses the address in `proxy_listen`,
    /// or the one from which this host reaches the servers.
    pub(crate) proxy_advertise: Option<IpAddr>,
    /// Maximum number of connections through the service proxy for each tenant.
    pub(crate) proxy_connections: usize,
    /// Directory for the journal, attempts and their logs.
    pub(crate) data_dir: PathBuf,
    /// Join token from `berth operator join-token`, used when the agent first joins a cluster, or when its
    /// certificate is no longer valid.
    pub(crate) join: Option<String>,
    /// File that contains the join token, such as `agent.token` from `berth operator init`.
    pub(crate) join_file: Option<PathBuf>,
    /// Directory shared with other nodes, which holds the run directories. If `None`, puts them under
    /// `data_dir`.
    pub(crate) shared_dir: Option<PathBuf>,
    /// Name of the shared directory. Nodes that use the same name are assumed to see the same files.
    pub(crate) shared_name: String,
    /// Executors to enable: `exec`, `container`, and `fake` for testing.
    pub(crate) executors: Vec<String>,
    /// Allocatable CPU, such as `4` or `500m`. If `None`, uses the host's cores minus `reserved_cpu`.
    pub(crate) cpu: Option<String>,
    /// Allocatable memory, such as `1.5Gi`. If `None`, uses the host's memory minus `reserved_memory`.
    pub(crate) memory: Option<String>,
    /// CPU reserved for the host's other processes. If `None`, reserves `100m`.
    pub(crate) reserved_cpu: Option<String>,
    /// Memory reserved for the host's other processes. If `None`, reserves 5%, and at least 256 MiB.
    pub(crate) reserved_memory: Option<String>,
    /// Custom resources such as `gpu`: a number, or comma-separated device paths. Each device is assigned to
    /// one task at a time.
    pub(crate) resources: BTreeMap<String, String>,
    /// Node attributes such as `class`. They override detected attributes of the same name.
    pub(crate) attributes: BTreeMap<String, String>,
    /// The agent's cgroup, relative to the cgroup mount. If `None`, uses `berth-NAME`, in a container below that
    /// container's cgroup. Agents on the same host need different cgroups.
    pub(crate) cgroup: Option<String>,
    /// Docker Engine socket. If `None`, uses `DOCKER_HOST`, falling back to the default socket.
    pub(crate) docker_socket: Option<String>,
    /// How long pulled images are retained after their last use.
    pub(crate) image_retention: DurationArg,
    /// Maximum size of the image cache, such as `50Gi`. The least recently used images are evicted first.
    pub(crate) image_cache_size: String,
    /// Per-tenant disk quota on the `data_dir` filesystem, such as `100Gi`. If `None`, allows half of the
    /// disk, enforced only while disk space is low.
    pub(crate) tenant_disk_quota: Option<String>,
    /// Emergency disk space that is released for the other tenants if one tenant fills the disk; `none`
    /// disables it. If `None`, reserves 10% of the disk, up to 1 GiB.
    pub(crate) disk_reserve: Option<String>,
    /// Retention period for the logs of successful attempts.
    pub(crate) log_retention: DurationArg,
    /// Retention period for the logs of failed attempts.
    pub(crate) failed_log_retention: DurationArg,
    /// Allows `metrics_listen` to be a non-loopback address, and lets a service proxy without a certificate
    /// accept unauthenticated connections from other hosts.
    pub(crate) insecure: bool,
    pub(crate) python: Python,
}

impl Default for Agent {
    fn default() -> Agent {
        Agent {
            name: None,
            pool: None,
            servers: vec![local_socket::address(&local_socket::own_socket())],
            join: None,
            join_file: None,
            metrics_listen: (Ipv4Addr::LOCALHOST, 7073).into(),
            metrics_public: false,
            proxy_listen: None,
            proxy_advertise: None,
            proxy_connections: berth_proxy::CONNECTIONS_PER_TENANT,
            data_dir: "/var/lib/berth/agent".into(),
            shared_dir: None,
            shared_name: "shared".to_owned(),
            executors: vec!["exec".to_owned(), "container".to_owned()],
            cpu: None,
            memory: None,
            reserved_cpu: None,
            reserved_memory: None,
            resources: BTreeMap::new(),
            attributes: BTreeMap::new(),
            cgroup: None,
            docker_socket: None,
            image_retention: DurationArg::from_secs(14 * 24 * 3600),
            image_cache_size: "50Gi".to_owned(),
            tenant_disk_quota: None,
            disk_reserve: None,
            log_retention: DurationArg::from_secs(7 * 24 * 3600),
            failed_log_retention: DurationArg::from_secs(30 * 24 * 3600),
            insecure: false,
            python: Python::default(),
        }
    }
}

impl Agent {
    /// The configured attributes, including the pool.
    pub(crate) fn all_attributes(&self) -> BTreeMap<String, String> {
        let pool =
            self.pool.as_ref().or(self.attributes.get(POOL_ATTRIBUTE)).map_or(DEFAULT_POOL, String::as_str);

        let mut attributes = self.attributes.clone();
        attributes.insert(POOL_ATTRIBUTE.to_owned(), pool.to_owned());
        attributes
    }

    /// The root cgroup of the agent for this node.
    pub(crate) fn cgroup_root(&self, node: &str) -> String {
        self.cgroup.clone().unwrap_or_else(|| format!("berth-{node}"))
    }

    /// Allocatable CPU in millicores, if set.
    pub(crate) fn cpu_milli(&self) -> Result<Option<u64>, String> {
        parse_optional_amount(CPU, self.cpu.as_deref())
    }

    pub(crate) fn reserved_cpu_milli(&self) -> Result<Option<u64>, String> {
        parse_reserved(CPU, self.reserved_cpu.as_deref(), self.cpu.as_deref())
    }

    pub(crate) fn reserved_memory_bytes(&self) -> Result<Option<u64>, String> {
        parse_reserved(MEMORY, self.reserved_memory.as_deref(), self.memory.as_deref())
    }

    pub(crate) fn tenant_disk_bytes(&self) -> Result<Option<u64>, String> {
        parse_optional_amount(MEMORY, self.tenant_disk_quota.as_deref())
    }

    pub(crate) fn disk_reserve_bytes(&self) -> Result<Option<u64>, String> {
        let text = self.disk_reserve.as_deref();
        if text == Some("none") { Ok(Some(0)) } else { parse_optional_amount(MEMORY, text) }
    }

    /// Maximum size of the image cache, in bytes.
    pub(crate) fn image_bytes(&self) -> Result<u64, String> {
        berth_spec::parse_amount(MEMORY, &self.image_cache_size).map_err(|error| error.to_string())
    }

    /// Returns the amounts of custom resources in thousandths of a unit, and the paths of the resources that
    /// are devices.
    pub(crate) fn other_resources(&self) -> Result<(NamedResources, BTreeMap<String, Vec<String>>), String> {
        let mut amounts = NamedResources::new();
        let mut devices = BTreeMap::new();
        for (name, value) in &self.resources {
            if [CPU, MEMORY].contains(&name.as_str()) || !NameKind::Resource.is_valid(name) {
                return Err(format!("`{name}` is not a valid name for a custom resource"));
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

    /// Allocatable memory in bytes, if set.
    pub(crate) fn memory_bytes(&self) -> Result<Option<u64>, String> {
        parse_optional_amount(MEMORY, self.memory.as_deref())
    }
}

fn parse_reserved(
    resource: &str,
    text: Option<&str>,
    allocatable: Option<&str>,
) -> Result<Option<u64>, String> {
    if text.is_some() && allocatable.is_some() {
        return Err(format!("conflicts with `agent.{resource}`; set only one of them"));
    }
    parse_optional_amount(resource, text)
}

fn parse_optional_amount(resource: &str, text: Option<&str>) -> Result<Option<u64>, String> {
    let Some(text) = text else { return Ok(None) };
    let amount = berth_spec::parse_amount(resource, text.trim()).map_err(|error| error.to_string())?;
    Ok(Some(amount))
}
