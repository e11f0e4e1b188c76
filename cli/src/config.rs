//! The configuration of both daemons: one tree, one file, `[server]`, `[agent]`, `[policy]` and `[log]`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use berth_core::job_spec::Rights;
use berth_core::name::Named;
use berth_core::resources::{CPU, MEMORY, NamedResources};
use berth_daemon::config::{self, Flag, Kind, Loaded, Problem, Sections};
use berth_daemon::{listen, telemetry};
pub(crate) use berth_executors::policy::Policy;
use berth_scheduler::config::KEYS;
use serde::{Deserialize, Serialize};

use crate::contexts::SERVER_VARIABLE;
use crate::failure::Failure;
use crate::joining::JoinWord;
use crate::local;
use crate::span::Span;

/// All settings of `berth server` and `berth agent`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Tree {
    pub(crate) server: Server,
    pub(crate) agent: Agent,
    pub(crate) policy: Policy,
    pub(crate) log: telemetry::Config,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Server {
    /// The address for clients and agents.
    pub(crate) listen: SocketAddr,
    /// The socket for the users of this machine. There, root and the server's own user need no token.
    pub(crate) socket: PathBuf,
    /// The address for peers.
    pub(crate) peer_listen: SocketAddr,
    /// The address of `/metrics`.
    pub(crate) metrics_listen: SocketAddr,
    /// The address that clients should use instead of `listen`, as host:port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) advertise: Option<String>,
    /// Holds the log and the snapshots.
    pub(crate) data_dir: PathBuf,
    /// The name of the cluster. The cluster's id is computed from the name when the cluster starts for the
    /// first time.
    pub(crate) cluster: String,
    /// The id of this member.
    pub(crate) id: u64,
    /// The first members, as `ID=HOST:PORT` of their addresses for peers. Empty for a cluster with only this
    /// member.
    pub(crate) members: Vec<String>,
    /// How this new server joins a cluster: what `berth operator join-token` has printed. For a cluster without keys, its id, as
    /// printed by `berth operator add`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) join: Option<String>,
    /// Lets everyone who reaches the server do everything, and allows addresses that other machines can reach.
    pub(crate) insecure: bool,
    /// Makes keys for a cluster that was begun without any. One of its servers does that.
    pub(crate) make_keys: bool,
    /// The file that says where messages to people go. It has secrets, and only the server may read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) channels: Option<PathBuf>,
    /// The address of the page and of REST; `None` for 127.0.0.1:7080, if that is free.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) page_listen: Option<SocketAddr>,
    /// The address of the page in browsers and in the links of messages, such as `https://berth.example.org`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) page_url: Option<String>,
    /// The PEM files with a certificate that browsers trust, and with its key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) page_certificate: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) page_key: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Agent {
    /// The node's name; `None` for the host's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    /// The servers, as HOST:PORT of their addresses for clients, or `unix:` and the path of a socket on this machine.
    pub(crate) servers: Vec<String>,
    /// The file with the agent's token, of the role `node`. Only the agent may read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) token_file: Option<PathBuf>,
    /// The address of `/metrics`.
    pub(crate) metrics_listen: SocketAddr,
    /// Holds the journal, the attempts and their logs.
    pub(crate) data_dir: PathBuf,
    /// How this new agent joins a cluster: what `berth operator join-token` has printed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) join: Option<String>,
    /// A directory that other nodes see too. It holds the directories of runs; `None` puts them below
    /// `data_dir`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shared_dir: Option<PathBuf>,
    /// The name of the shared directory. Nodes with equal names share one directory.
    pub(crate) shared_name: String,
    /// The executors that the node offers: `exec`, `docker`, and `fake` for trying things out.
    pub(crate) executors: Vec<String>,
    /// The cores that the node offers, such as `4` or `500m`; `None` for those of the machine, less a
    /// reserve.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cpu: Option<String>,
    /// The memory that the node offers, such as `1.5Gi`; `None` for that of the machine, less a reserve.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) memory: Option<String>,
    /// What else the node offers, such as `gpu`: a number, or the paths of devices, separated by commas. Each device is then
    /// for one task at a time.
    pub(crate) resources: BTreeMap<String, String>,
    /// Facts about the node, such as `class`. They replace the machine's own facts of the same name.
    pub(crate) attributes: BTreeMap<String, String>,
    /// The control group of this agent below the mount; `None` for `berth-NAME`. Two agents on one machine
    /// need different groups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cgroup: Option<String>,
    /// The socket of the Docker engine; `None` for that of `DOCKER_HOST`, or else the default one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) docker_socket: Option<String>,
    /// The file with the logins for registries of images, in the form that `docker login` writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) registry_logins: Option<PathBuf>,
    /// How long images that the agent has pulled are kept after their last use.
    pub(crate) keep_images: Span,
    /// The space that these images may take, such as `50Gi`. Those that were not used for the longest time go first.
    pub(crate) image_space: String,
    /// The most that one tenant may have on the disk of `data_dir`, such as `100Gi`; `None` for half of the disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tenant_disk: Option<String>,
    /// The space that is held back for the others in case a tenant fills the disk, or `none`. `None` for a tenth of the disk,
    /// and at most 1 GiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) disk_reserve: Option<String>,
    /// How long the logs of attempts that succeeded are kept.
    pub(crate) keep_logs: Span,
    /// How long the logs of attempts that failed are kept.
    pub(crate) keep_failed_logs: Span,
    /// Allows metrics on addresses that other machines can reach.
    pub(crate) insecure: bool,
}

impl Server {
    /// Whether the server has keys, or gets some at its start.
    pub(crate) fn encrypts(&self) -> bool {
        let joins = self.join.as_deref().is_none_or(|join| JoinWord::parse(join).is_some());
        self.make_keys || (self.members.is_empty() && joins) || self.data_dir.join(KEYS).exists()
    }
}

impl Default for Server {
    fn default() -> Server {
        Server {
            listen: loopback(7070),
            socket: local::own_socket(),
            peer_listen: loopback(7071),
            metrics_listen: loopback(7072),
            advertise: None,
            data_dir: "/var/lib/berth/server".into(),
            cluster: "berth".to_owned(),
            id: 1,
            members: Vec::new(),
            join: None,
            insecure: false,
            make_keys: false,
            channels: None,
            page_listen: None,
            page_url: None,
            page_certificate: None,
            page_key: None,
        }
    }
}

impl Default for Agent {
    fn default() -> Agent {
        Agent {
            name: None,
            servers: vec![local::address(&local::own_socket())],
            token_file: None,
            join: None,
            metrics_listen: loopback(7073),
            data_dir: "/var/lib/berth/agent".into(),
            shared_dir: None,
            shared_name: "shared".to_owned(),
            executors: vec!["exec".to_owned(), "docker".to_owned()],
            cpu: None,
            memory: None,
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

impl Sections for Tree {
    const OPTIONAL: &'static [(&'static str, Kind)] = &[
        ("server.advertise", Kind::String),
        ("server.join", Kind::String),
        ("server.channels", Kind::String),
        ("server.page_listen", Kind::String),
        ("server.page_url", Kind::String),
        ("server.page_certificate", Kind::String),
        ("server.page_key", Kind::String),
        ("agent.name", Kind::String),
        ("agent.token_file", Kind::String),
        ("agent.join", Kind::String),
        ("agent.shared_dir", Kind::String),
        ("agent.cpu", Kind::String),
        ("agent.memory", Kind::String),
        ("agent.tenant_disk", Kind::String),
        ("agent.disk_reserve", Kind::String),
        ("agent.cgroup", Kind::String),
        ("agent.docker_socket", Kind::String),
        ("agent.registry_logins", Kind::String),
        ("agent.resources", Kind::Map),
        ("agent.attributes", Kind::Map),
        ("policy.image_dir", Kind::String),
    ];

    /// The variable with which users' verbs find the cluster also works for agents.
    const ALIASES: &'static [(&'static str, &'static str)] = &[(SERVER_VARIABLE, "agent.servers")];
}

impl Agent {
    /// The offered CPU in thousandths of a core; `None` if it is not set.
    pub(crate) fn cpu_milli(&self) -> Result<Option<u64>, String> {
        offered(CPU, self.cpu.as_deref())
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

fn offered(resource: &str, text: Option<&str>) -> Result<Option<u64>, String> {
    text.map(|text| berth_spec::parse_amount(resource, text.trim()))
        .transpose()
        .map_err(|error| error.to_string())
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Reads all layers, and checks the settings that depend on one another, before any port opens.
pub(crate) fn load(file: Option<&Path>, flags: Vec<Flag>) -> Result<Loaded<Tree>, Failure> {
    let loaded = config::load::<Tree>(file, config::environment(), flags)?;
    config::Error::from_problems(problems(&loaded))?;
    Ok(loaded)
}

fn problems(loaded: &Loaded<Tree>) -> Vec<Problem> {
    let Tree { server, agent, policy, log } = &loaded.value;
    let mut problems = Vec::new();
    let mut blame =
        |key: &str, wrong: Option<String>| problems.extend(wrong.map(|why| loaded.blame(key, why)));
    let open = server.insecure || server.encrypts();
    for (key, what, address, insecure) in [
        ("server.listen", "clients and agents", server.listen, open),
        ("server.peer_listen", "its peers", server.peer_listen, open),
        ("server.metrics_listen", "metrics", server.metrics_listen, server.insecure),
        ("agent.metrics_listen", "metrics", agent.metrics_listen, agent.insecure),
    ] {
        blame(key, listen::check(what, address, insecure).err().map(|error| error.to_string()));
    }
    blame("server.members", members(server).err());
    blame("server.id", (server.id == 0).then(|| "ids of members count from 1".to_owned()));
    let alone = server.members.is_empty() && server.join.is_none() && !server.data_dir.join(KEYS).exists();
    blame(
        "server.id",
        (alone && server.id > 1).then(|| "a server without other members is member 1".to_owned()),
    );
    blame("agent.cpu", agent.cpu_milli().err());
    blame("agent.memory", agent.memory_bytes().err());
    blame("agent.image_space", agent.image_bytes().err());
    blame("agent.tenant_disk", agent.tenant_disk_bytes().err());
    blame("agent.disk_reserve", agent.disk_reserve_bytes().err());
    blame("agent.resources", agent.other_resources().err());
    blame("agent.name", illegal_node_name(agent));
    blame("agent.servers", agent.servers.is_empty().then(|| "name at least one server".to_owned()));
    blame("agent.executors", unknown_executor(agent));
    for (key, paths) in
        [("policy.host_paths", &policy.host_paths), ("policy.writable_paths", &policy.writable_paths)]
    {
        let relative = paths.iter().find(|path| path.is_relative());
        blame(key, relative.map(|path| format!("write {} from / on", path.display())));
        let all = paths.iter().any(|path| path.parent().is_none());
        blame(key, all.then(|| "name directories below /, not / itself".to_owned()));
    }
    let rights = Rights {
        capabilities: policy.capabilities.clone(),
        devices: policy.devices.clone(),
        ..Rights::default()
    };
    let key = if policy.capabilities.is_empty() { "policy.devices" } else { "policy.capabilities" };
    blame(key, rights.mistake());
    blame("log.filter", telemetry::check(log).err().map(|error| error.to_string()));
    problems
}

fn illegal_node_name(agent: &Agent) -> Option<String> {
    let illegal = agent.name.as_ref().filter(|name| !Named::Node.fits(name))?;
    Some(format!("`{illegal}` is not a legal name of a node, which has {}", Named::Node.rule()))
}

fn unknown_executor(agent: &Agent) -> Option<String> {
    let unknown = agent.executors.iter().find(|name| !["exec", "docker", "fake"].contains(&name.as_str()))?;
    Some(format!("there is no executor `{unknown}`; known are exec, docker and fake"))
}

/// The first members with their addresses for peers.
pub(crate) fn members(server: &Server) -> Result<Vec<(u64, String)>, String> {
    if server.members.is_empty() {
        return Ok(vec![(server.id, server.peer_listen.to_string())]);
    }
    let mut members = Vec::new();
    for text in &server.members {
        let wrong = || format!("`{text}` is not ID=HOST:PORT, such as 1=10.0.0.1:7071");
        let (id, address) = text.split_once('=').ok_or_else(wrong)?;
        let id: u64 = id.trim().parse().ok().filter(|&id| id > 0).ok_or_else(wrong)?;
        let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(wrong());
        }
        if members.iter().any(|(other, known): &(u64, String)| *other == id || known == address) {
            return Err(format!("`{text}` repeats an id or an address"));
        }
        members.push((id, address.to_owned()));
    }
    if ![1, 3, 5].contains(&members.len()) && server.join.is_none() {
        return Err(format!("a cluster begins with 1, 3 or 5 members, not {}", members.len()));
    }
    if server.join.is_none() && !members.iter().any(|(id, _)| *id == server.id) {
        return Err(format!("this member, {}, is not among them", server.id));
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loaded(flags: Vec<Flag>) -> Result<Loaded<Tree>, config::Error> {
        loaded_with(&[], flags)
    }

    fn loaded_with(env: &[(&str, &str)], flags: Vec<Flag>) -> Result<Loaded<Tree>, config::Error> {
        let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let loaded = config::load::<Tree>(None, env, flags)?;
        config::Error::from_problems(problems(&loaded))?;
        Ok(loaded)
    }

    #[test]
    fn the_defaults_are_valid_and_every_flag_has_a_key() {
        loaded(Vec::new()).unwrap();
        let members =
            Flag::new("server.members", "--member", "1=127.0.0.1:7071,2=127.0.0.1:7171,3=127.0.0.1:7271");
        let loaded = loaded(vec![members, Flag::new("server.id", "--id", 2)]).unwrap();
        assert_eq!(super::members(&loaded.value.server).unwrap().len(), 3);
    }

    #[test]
    fn a_listener_that_others_reach_is_refused_without_insecure() {
        let listen = || Flag::new("server.listen", "--listen", "0.0.0.0:7070");
        // A new cluster has keys, and one that is begun with a list of members has none.
        let members =
            || Flag::new("server.members", "--member", "1=10.0.0.1:7071,2=10.0.0.2:7071,3=10.0.0.3:7071");
        let text = loaded(vec![listen(), members()]).unwrap_err().to_string();
        assert!(text.contains("--insecure") && text.contains("--listen"), "{text}");
        loaded(vec![listen(), members(), Flag::new("server.insecure", "--insecure", true)]).unwrap();
        loaded(vec![listen()]).unwrap();
    }

    #[test]
    fn the_sample_file_is_valid_with_and_without_its_examples() {
        let sample = include_str!("../../dist/berth.toml");
        let uncommented = |line: &str| {
            let setting = line.strip_prefix("# ").filter(|line| {
                line.split_once(" = ")
                    .is_some_and(|(key, _)| key.chars().all(|c| c.is_ascii_lowercase() || c == '_'))
            });
            setting.unwrap_or(line).to_owned()
        };
        let all: Vec<String> = sample.lines().map(uncommented).collect();
        assert!(all.iter().any(|line| line == "cpu = \"6\""));
        for text in [sample.to_owned(), all.join("\n")] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), text).unwrap();
            let loaded = config::load::<Tree>(Some(file.path()), std::iter::empty(), Vec::new()).unwrap();
            config::Error::from_problems(problems(&loaded)).unwrap();
        }
    }

    #[test]
    fn the_servers_of_an_agent_come_from_the_flag_or_the_variable_of_clients() {
        let env = [("BERTH_SERVER", "a:7070,b:7070")];
        let found = loaded_with(&env, Vec::new()).unwrap();
        assert_eq!(found.value.agent.servers, ["a:7070", "b:7070"]);
        assert_eq!(found.origin("agent.servers").to_string(), "from env BERTH_SERVER");
        let flag = Flag::new("agent.servers", "--server", "c:7070");
        assert_eq!(loaded_with(&env, vec![flag]).unwrap().value.agent.servers, ["c:7070"]);
    }

    #[test]
    fn an_agent_takes_amounts_as_they_are_shown() {
        let agent =
            |memory: &str| loaded(vec![Flag::new("agent.memory", "memory", memory)]).map(|l| l.value.agent);
        assert_eq!(agent("1.5Gi").unwrap().memory_bytes(), Ok(Some(3 << 29)));
        assert!(agent("1.5").unwrap_err().to_string().contains("512Mi"));
    }

    #[test]
    fn a_list_of_members_that_cannot_be_is_refused() {
        for wrong in ["1=a", "x=a:1", "1=a:1,2=b:1", "2=a:1", "1=a:1,1=b:1,3=c:1"] {
            assert!(loaded(vec![Flag::new("server.members", "--member", wrong)]).is_err(), "{wrong}");
        }
    }
}
