//! Configuration of the server and the agent: one file with the sections `[server]`, `[agent]`, `[policy]`
//! and `[log]`.

mod agent;
mod backup;
mod python;
mod server;
mod sso;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use berth_daemon::config::{self, Flag, Kind, Loaded, Problem, Sections};
use berth_daemon::{listen, telemetry};
use berth_executors::networks;
use berth_executors::policy::Grant;
pub(crate) use berth_executors::policy::Policy;
use berth_proto::convert::facts::FACT_TEXT_MAX;
use berth_transfer_spec::connection;
use berth_types::job_spec::SecurityOptions;
use berth_types::name::NameKind;
use clap::builder::{OsStringValueParser, TypedValueParser};
use serde::{Deserialize, Serialize};

pub(crate) use self::agent::Agent;
pub(crate) use self::python::Python;
pub(crate) use self::server::{Advertised, Server};
use crate::failure::Failure;
use crate::session::contexts::SERVER_VARIABLE;

/// All settings of `berth server` and `berth agent`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    pub(crate) server: Server,
    pub(crate) agent: Agent,
    pub(crate) policy: Policy,
    pub(crate) log: telemetry::Config,
}

impl Settings {
    /// Returns the node policy, with the ports that these settings assign to Berth.
    pub(crate) fn node_policy(&self) -> Policy {
        let Settings { server, agent, .. } = self;
        let listeners = [server.listen, server.peer_listen, server.metrics_listen, agent.metrics_listen];
        let listeners = listeners
            .into_iter()
            .chain(server.ui_listen)
            .chain(agent.proxy_listen)
            .map(|address| address.port());
        let servers =
            agent.servers.iter().filter_map(|address| address.rsplit_once(':')?.1.parse::<u16>().ok());
        Policy { berth_ports: listeners.chain(servers).collect(), ..self.policy.clone() }
    }
}

impl Sections for Settings {
    const AMOUNTS: &'static [&'static str] = &[
        "agent.cpu",
        "agent.memory",
        "agent.reserved_cpu",
        "agent.reserved_memory",
        "agent.resources",
        "agent.image_cache_size",
        "agent.tenant_disk_quota",
        "agent.disk_reserve",
    ];

    const OPTIONAL: &'static [(&'static str, Kind)] = &[
        ("server.advertise", Kind::String),
        ("server.secret_file", Kind::String),
        ("server.agent_token_file", Kind::String),
        ("server.operator_token_file", Kind::String),
        ("server.join", Kind::String),
        ("server.channels", Kind::String),
        ("server.providers", Kind::String),
        ("server.ui_listen", Kind::String),
        ("server.ui_url", Kind::String),
        ("server.ui_certificate", Kind::String),
        ("server.ui_key", Kind::String),
        ("server.grpc_certificate", Kind::String),
        ("server.grpc_key", Kind::String),
        ("server.backup.to", Kind::String),
        ("server.backup.connection_file", Kind::String),
        ("server.backup.key_file", Kind::String),
        ("server.backup.interval", Kind::String),
        ("server.backup.generations", Kind::Integer),
        ("server.sso.issuer", Kind::String),
        ("server.sso.client_id", Kind::String),
        ("server.sso.client_secret_file", Kind::String),
        ("server.sso.ca_file", Kind::String),
        ("agent.name", Kind::String),
        ("agent.pool", Kind::String),
        ("agent.join", Kind::String),
        ("agent.join_file", Kind::String),
        ("agent.proxy_listen", Kind::String),
        ("agent.proxy_advertise", Kind::String),
        ("agent.shared_dir", Kind::String),
        ("agent.cpu", Kind::String),
        ("agent.memory", Kind::String),
        ("agent.reserved_cpu", Kind::String),
        ("agent.reserved_memory", Kind::String),
        ("agent.tenant_disk_quota", Kind::String),
        ("agent.disk_reserve", Kind::String),
        ("agent.cgroup", Kind::String),
        ("agent.docker_socket", Kind::String),
        ("agent.python.index", Kind::String),
        ("agent.python.ca_file", Kind::String),
        ("agent.resources", Kind::Map),
        ("agent.attributes", Kind::Map),
        ("policy.image_dir", Kind::String),
        ("policy.host_network", Kind::BooleanOrMap),
        ("policy.disable_seccomp", Kind::BooleanOrMap),
        ("policy.docker_engine", Kind::BooleanOrMap),
        ("policy.privileged", Kind::BooleanOrMap),
        ("policy.proxy_password", Kind::BooleanOrMap),
        ("policy.index_password", Kind::BooleanOrMap),
    ];

    /// Lets `BERTH_SERVER`, which client commands use to find the cluster, configure agents too.
    const ALIASES: &'static [(&'static str, &'static str)] = &[(SERVER_VARIABLE, "agent.servers")];
}

/// Loads all configuration layers and validates interdependent settings, before any port is opened.
pub(crate) fn load(file: Option<&Path>, flags: Vec<Flag>) -> Result<Loaded<Settings>, Failure> {
    let file = file.filter(|path| !path.as_os_str().is_empty());
    let loaded = config::load(file, config::environment(), flags)?;
    Ok(finish(loaded)?)
}

/// Loads the settings of a daemon, and starts its log with the warnings about them.
pub(crate) fn load_and_start_log(file: Option<&Path>, flags: Vec<Flag>) -> Result<Settings, Failure> {
    let loaded = load(file, flags)?;
    telemetry::init(&loaded.value.log).map_err(|error| Failure::other(error.to_string()))?;

    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    Ok(loaded.value)
}

/// Parses `--config`. Unlike the default parser, it accepts an empty `BERTH_CONFIG`, which [`load`] takes for unset.
pub(crate) fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

/// Applies the rules and defaults that involve several settings.
fn finish(mut loaded: Loaded<Settings>) -> Result<Loaded<Settings>, config::Error> {
    config::Error::from_problems(problems(&loaded))?;

    if loaded.value.server.backup.to.is_some() {
        loaded.show_default("server.backup.interval", backup::DEFAULT_INTERVAL.to_string());
        loaded.show_default("server.backup.generations", backup::DEFAULT_GENERATIONS);
    }
    Ok(loaded)
}

/// Validates all sections. Each check passes a setting's key and its problem, if it has one, to `report`.
fn problems(loaded: &Loaded<Settings>) -> Vec<Problem> {
    let Settings { server, agent, policy, log } = &loaded.value;
    let mut problems = Vec::new();
    let mut report = |key: &str, problem: Option<String>| {
        problems.extend(problem.map(|message| loaded.problem(key, message)))
    };

    check_listeners(server, agent, &mut report);
    check_server(server, &mut report);
    check_agent(agent, &mut report);
    check_policy(policy, &mut report);
    report("log.filter", telemetry::check(log).err().map(|error| error.to_string()));
    problems
}

/// Checks that nothing is exposed to other hosts without authentication or the operator's consent.
fn check_listeners(server: &Server, agent: &Agent, report: &mut impl FnMut(&str, Option<String>)) {
    let allow_public = server.insecure || server.uses_tls();
    for (key, what, address) in [
        ("server.listen", "clients and agents", server.listen),
        ("server.peer_listen", "peers", server.peer_listen),
    ] {
        report(key, listen::check(what, address, allow_public).err().map(|error| error.to_string()));
    }

    for (section, address, public) in [
        ("server", server.metrics_listen, server.metrics_public || server.insecure),
        ("agent", agent.metrics_listen, agent.metrics_public || agent.insecure),
    ] {
        if listen::check("metrics", address, public).is_err() {
            let message = format!(
                "metrics at {address} would be readable from other hosts; set `{section}.metrics_public \
                 = true` to allow this"
            );
            report(&format!("{section}.metrics_listen"), Some(message));
        }
    }
}

fn check_server(server: &Server, report: &mut impl FnMut(&str, Option<String>)) {
    if let Err((key, message)) = server.logs() {
        report(key, Some(message));
    }
    if let Err((key, message)) = server.sso.check() {
        report(key, Some(message));
    }
    if let Err((key, message)) = server.backup.check() {
        report(key, Some(message.to_owned()));
    }

    match (&server.grpc_certificate, &server.grpc_key) {
        (Some(_), None) => report("server.grpc_certificate", Some("requires `server.grpc_key`".to_owned())),
        (None, Some(_)) => report("server.grpc_key", Some("requires `server.grpc_certificate`".to_owned())),
        (Some(_), Some(_)) | (None, None) => {}
    }

    report("server.election_timeout", server.raft().err());
    if server.standby && !server.joins() {
        let message = "a standby must join a cluster; set `server.peers`, or set `server.join` to a token from \
                       `berth operator join-token server`";
        report("server.standby", Some(message.to_owned()));
    }

    report("server.peers", server.peers_problem());
    if server.secret_file.is_some() && server.peers.is_empty() {
        report("server.secret_file", Some("requires `server.peers`".to_owned()));
    }
    for (key, file) in [
        ("server.agent_token_file", &server.agent_token_file),
        ("server.operator_token_file", &server.operator_token_file),
    ] {
        if file.is_some() && server.secret_file.is_none() {
            report(key, Some("requires `server.secret_file`".to_owned()));
        }
    }
}

fn check_agent(agent: &Agent, report: &mut impl FnMut(&str, Option<String>)) {
    if let Some((key, message)) = agent.python.problem() {
        report(key, Some(message.to_owned()));
    }
    if agent.proxy_connections == 0 {
        report("agent.proxy_connections", Some("must be at least 1".to_owned()));
    }

    report("agent.cpu", agent.cpu_milli().err());
    report("agent.memory", agent.memory_bytes().err());
    report("agent.reserved_cpu", agent.reserved_cpu_milli().err());
    report("agent.reserved_memory", agent.reserved_memory_bytes().err());
    report("agent.image_cache_size", agent.image_bytes().err());
    report("agent.tenant_disk_quota", agent.tenant_disk_bytes().err());
    report("agent.disk_reserve", agent.disk_reserve_bytes().err());
    report("agent.resources", agent.other_resources().err());

    report("agent.name", invalid_node_name(agent));
    if agent.pool.as_ref().is_some_and(|name| !NameKind::Object.is_valid(name)) {
        report("agent.pool", Some(format!("a pool name must have {}", NameKind::Object.rule())));
    }
    if agent.join.is_some() && agent.join_file.is_some() {
        report("agent.join_file", Some("cannot be combined with `agent.join`".to_owned()));
    }
    if agent.servers.is_empty() {
        report("agent.servers", Some("at least one server is required".to_owned()));
    }
    report("agent.executors", unknown_executor(agent));
}

fn check_policy(policy: &Policy, report: &mut impl FnMut(&str, Option<String>)) {
    // The agent advertises its policy as node attributes, whose length is limited.
    for (attribute, _) in policy.attributes().iter().filter(|(_, value)| value.len() > FACT_TEXT_MAX) {
        let key = attribute.split('.').nth(1).unwrap_or_default();
        let message =
            format!("its entries exceed {FACT_TEXT_MAX} bytes; use ranges of ports, or `*` for all tenants");
        report(&format!("policy.{key}"), Some(message));
    }

    report("policy.publish_ports", policy.port_overlap_error());
    report("policy.identities", invalid_identity(policy));
    report(
        "policy.cloud_endpoints",
        policy.cloud_endpoints.iter().find_map(|grant| networks::cloud_endpoint_error(grant.value)),
    );

    let granted: Vec<Grant<PathBuf>> =
        policy.read_grants.iter().map(|grant| grant.path.clone().into()).collect();
    report("policy.host_paths", policy.host_path_error(&policy.host_paths));
    report("policy.writable_paths", policy.host_path_error(&policy.writable_paths));
    for (key, entries) in [
        ("policy.host_paths", &policy.host_paths),
        ("policy.writable_paths", &policy.writable_paths),
        ("policy.read_grants", &granted),
    ] {
        let paths: Vec<&Path> = entries.iter().map(|grant| grant.value.as_path()).collect();
        if let Some(path) = paths.iter().find(|path| path.is_relative()) {
            report(key, Some(format!("{} must be an absolute path", path.display())));
        }
        if paths.iter().any(|path| path.parent().is_none()) {
            report(key, Some("/ is not allowed; list its subdirectories instead".to_owned()));
        }
    }

    let capabilities = policy.capabilities.iter().map(|grant| grant.value.clone()).collect();
    let options = SecurityOptions { capabilities, ..SecurityOptions::default() };
    report("policy.capabilities", options.validation_error());

    let devices = policy.devices.iter().map(|grant| grant.value.display().to_string()).collect();
    let options = SecurityOptions { devices, ..SecurityOptions::default() };
    report("policy.devices", options.validation_error());
}

fn invalid_identity(policy: &Policy) -> Option<String> {
    policy.identities.iter().enumerate().find_map(|(position, identity)| {
        let settings = identity.connection();
        let problem = if policy.identities[..position].iter().any(|earlier| earlier.name == identity.name) {
            "the name is used twice".to_owned()
        } else if let Err(error) = connection::check_identity(&identity.kind, &settings) {
            error.message
        } else if connection::needs_secret(&settings) {
            "its provider needs a secret; store that in a tenant's connection instead".to_owned()
        } else {
            return None;
        };
        Some(format!("invalid identity `{}`: {problem}", identity.name))
    })
}

fn invalid_node_name(agent: &Agent) -> Option<String> {
    let invalid = agent.name.as_ref().filter(|name| !NameKind::Node.is_valid(name))?;
    Some(format!("invalid node name `{invalid}`: it must have {}", NameKind::Node.rule()))
}

fn unknown_executor(agent: &Agent) -> Option<String> {
    let unknown =
        agent.executors.iter().find(|name| !["exec", "container", "fake"].contains(&name.as_str()))?;
    Some(format!("unknown executor `{unknown}`; expected exec, container or fake"))
}
