//! The configuration of both daemons: one tree, one file, `[server]`, `[agent]`, `[policy]` and `[log]`.

mod agent;
mod server;
#[cfg(test)]
mod tests;

use std::path::Path;

use berth_daemon::config::{self, Flag, Kind, Loaded, Problem, Sections};
use berth_daemon::{listen, telemetry};
pub(crate) use berth_executors::policy::Policy;
use berth_scheduler::config::KEYS;
use berth_types::job_spec::Rights;
use berth_types::name::Named;
use serde::{Deserialize, Serialize};

pub(crate) use self::agent::Agent;
pub(crate) use self::server::{Server, members};
use crate::failure::Failure;
use crate::session::contexts::SERVER_VARIABLE;

/// All settings of `berth server` and `berth agent`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Tree {
    pub(crate) server: Server,
    pub(crate) agent: Agent,
    pub(crate) policy: Policy,
    pub(crate) log: telemetry::Config,
}

impl Sections for Tree {
    const OPTIONAL: &'static [(&'static str, Kind)] = &[
        ("server.advertise", Kind::String),
        ("server.join", Kind::String),
        ("server.channels", Kind::String),
        ("server.providers", Kind::String),
        ("server.page_listen", Kind::String),
        ("server.page_url", Kind::String),
        ("server.page_certificate", Kind::String),
        ("server.page_key", Kind::String),
        ("agent.name", Kind::String),
        ("agent.pool", Kind::String),
        ("agent.token_file", Kind::String),
        ("agent.join", Kind::String),
        ("agent.shared_dir", Kind::String),
        ("agent.cpu", Kind::String),
        ("agent.memory", Kind::String),
        ("agent.reserved_cpu", Kind::String),
        ("agent.reserved_memory", Kind::String),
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
    for (key, what, address) in [
        ("server.listen", "clients and agents", server.listen),
        ("server.peer_listen", "its peers", server.peer_listen),
    ] {
        blame(key, listen::check(what, address, open).err().map(|error| error.to_string()));
    }
    for (section, address, public) in [
        ("server", server.metrics_listen, server.metrics_public || server.insecure),
        ("agent", agent.metrics_listen, agent.metrics_public || agent.insecure),
    ] {
        let why = format!(
            "other machines could read the metrics at {address}; `{section}.metrics_public = true` allows that"
        );
        blame(
            &format!("{section}.metrics_listen"),
            listen::check("metrics", address, public).is_err().then_some(why),
        );
    }
    if let Err((key, why)) = server.logs() {
        blame(key, Some(why));
    }
    blame("server.election_timeout", server.raft().err());
    blame("server.members", members(server).err());
    blame("server.id", (server.id == 0).then(|| "ids of members count from 1".to_owned()));
    let alone = server.members.is_empty() && server.join.is_none() && !server.data_dir.join(KEYS).exists();
    blame(
        "server.id",
        (alone && server.id > 1).then(|| "a server without other members is member 1".to_owned()),
    );
    blame("agent.cpu", agent.cpu_milli().err());
    blame("agent.memory", agent.memory_bytes().err());
    blame("agent.reserved_cpu", agent.reserved_cpu_milli().err());
    blame("agent.reserved_memory", agent.reserved_memory_bytes().err());
    blame("agent.image_space", agent.image_bytes().err());
    blame("agent.tenant_disk", agent.tenant_disk_bytes().err());
    blame("agent.disk_reserve", agent.disk_reserve_bytes().err());
    blame("agent.resources", agent.other_resources().err());
    blame("agent.name", illegal_node_name(agent));
    let illegal = agent.pool.as_ref().filter(|name| !Named::Ours.fits(name));
    blame("agent.pool", illegal.map(|_| format!("the name of a pool has {}", Named::Ours.rule())));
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
