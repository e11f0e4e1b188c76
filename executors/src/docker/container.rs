//! Builds the configuration of a container, with the options that are always set.
//!
//! The submodules prepare its mounts (`volumes`, `populate`), its user (`permissions`), its `init` and its
//! `ports`, and check it against the files of its image (`image_files`, `mount_points`, `program`).
//!
//! The result is the body of Docker's "create container" request for an attempt, which is one execution of a
//! task. The entry point is always Berth's own init, which runs the task's command. Labels let the agent find
//! its containers again after a restart. Unless the node's policy trusts the tenant with the engine, the user
//! is restricted: the image's `USER` and Docker's default capabilities do not apply.

use std::collections::HashMap;
use std::path::Path;

use berth_shim::image::ImageConfig;
use berth_shim::{OUTPUT_FILE, SOCKET_IN_SANDBOX};
use bollard::models::{
    ContainerCreateBody, ContainerSummary, DeviceMapping, HealthConfig, HostConfig, HostConfigLogConfig,
    Mount, MountType, RestartPolicy, RestartPolicyNameEnum,
};

use super::Config;
use crate::container::init::PATH_IN_CONTAINER;
use crate::container::{Command, DEFAULT_CAPABILITIES, users};
use crate::executor::{Launch, Program};
use crate::secrets::uses_secrets;
use permissions::{User, Writable};

pub(super) mod endpoint;
pub(super) mod image_files;
pub(super) mod init;
pub(super) mod mount_points;
pub(super) mod permissions;
pub(super) mod populate;
pub(super) mod ports;
pub(super) mod program;
pub(super) mod volumes;

/// CPU shares per core.
const SHARES_PER_CORE: u64 = 1024;
/// Minimum and maximum CPU shares that the kernel accepts.
const SHARES_RANGE: (u64, u64) = (2, 262_144);

/// The label that holds the name and ID of a container's tenant.
pub(super) const OWNER_LABEL: &str = "berth.owner";

/// Returns an attempt's container name. The engine enforces unique names, which prevents duplicate
/// containers.
pub(super) fn name(config: &Config, attempt_name: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || "_.-".contains(c) { c } else { '-' };
    format!("berth-{}-{attempt_name}", config.agent).chars().map(sanitize).collect()
}

/// Label filter that selects this agent's containers.
pub(super) fn agent_labels(config: &Config) -> Vec<String> {
    vec![format!("berth.agent={}", config.agent)]
}

/// Label filter that selects one attempt's container.
pub(super) fn attempt_labels(config: &Config, launch: &Launch) -> Vec<String> {
    let mut labels = agent_labels(config);
    labels.push(format!("berth.attempt={}", launch.attempt.0));
    labels.push(format!("berth.name={}", launch.name));
    if launch.restarts > 0 {
        labels.push(format!("berth.restarts={}", launch.restarts));
    }
    labels
}

/// Returns the name of the container that a launch creates.
pub(super) fn name_of(config: &Config, launch: &Launch) -> String {
    match launch.restarts {
        0 => name(config, &launch.name),
        // The engine may not have removed the previous container yet.
        restarts => name(config, &format!("{}.r{restarts}", launch.name)),
    }
}

pub(super) fn listed_name(listed: &ContainerSummary) -> Option<String> {
    Some(listed.names.as_ref()?.first()?.trim_start_matches('/').to_owned())
}

/// Returns the request for a container of the image `image_id` that only has the attempt's labels.
pub(super) fn bare_body(config: &Config, launch: &Launch, image_id: &str) -> ContainerCreateBody {
    let mut labels = attempt_labels(config, launch);
    labels.push(format!("berth.node={}", config.node));
    labels.push(format!("{OWNER_LABEL}={}", launch.params.labels.tenant_key()));
    if let Program::Container { image, .. } = &launch.params.program {
        labels.push(format!("berth.image={image}"));
    }
    let labels = labels.iter().filter_map(|label| label.split_once('='));

    ContainerCreateBody {
        image: Some(image_id.to_owned()),
        entrypoint: Some(vec![PATH_IN_CONTAINER.to_owned()]),
        // The engine would enter the directory as root, so the init does it instead.
        working_dir: Some("/".to_owned()),
        labels: Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()),
        ..Default::default()
    }
}

/// Builds the container creation request for the image `image_id`. Fails if a mount path is not valid UTF-8.
pub(super) fn body(
    config: &Config,
    launch: &Launch,
    image_id: &str,
    command: &Command,
    image_config: &ImageConfig,
    user: User,
    writable: &Writable,
) -> Result<ContainerCreateBody, String> {
    let utf8 = |path: &Path| {
        path.to_str().map(str::to_owned).ok_or_else(|| format!("path {} is not valid UTF-8", path.display()))
    };
    let mount = |source: &Path, target: &Path| {
        let source = Some(utf8(source)?);
        let target = Some(utf8(target)?);
        Ok::<_, String>(Mount { source, target, typ: Some(MountType::BIND), ..Default::default() })
    };

    let dir = writable.private_dir();
    let work = utf8(&writable.work())?;
    let mut mounts = vec![mount(&dir, &dir)?, mount(&writable.tmp(), Path::new("/tmp"))?];
    let socket = SOCKET_IN_SANDBOX.to_owned();
    let socket_dir = Path::new(SOCKET_IN_SANDBOX).parent().unwrap_or(Path::new("/"));
    mounts.push(Mount { read_only: Some(true), ..mount(&writable.progress_dir(), socket_dir)? });
    for file in &command.files {
        mounts.push(Mount { read_only: Some(file.read_only), ..mount(&file.source, &file.target)? });
    }

    let output = utf8(&launch.dir.join(OUTPUT_FILE))?;
    let mut defaults = vec![("BERTH_OUTPUT", &output), ("BERTH_SOCK", &socket), ("NOTIFY_SOCKET", &socket)];
    if user.is_restricted && !image_config.env.iter().any(|variable| variable.starts_with("HOME=")) {
        defaults.push(("HOME", &work));
    }

    // The task's own variables override the defaults.
    defaults.retain(|(name, _)| launch.params.env.iter().all(|(set, _)| set != name));
    let variables = launch.params.env.iter().map(|(name, value)| (name.as_str(), value)).chain(defaults);
    let mut env: Vec<String> = variables.map(|(name, value)| format!("{name}={value}")).collect();
    if user.is_restricted && config.policy.shares_files(launch) {
        env.push(init::SHARES_FILES.to_owned());
    }

    let user_name = if user.is_restricted {
        format!("{}:{}", user.id, user.group)
    } else {
        users::requested(launch, image_config)
    };

    Ok(ContainerCreateBody {
        cmd: Some(command.words.clone()),
        env: Some(env),
        user: Some(user_name),
        entrypoint: Some(init::entrypoint(launch, command, writable)),
        // Disable the image's `HEALTHCHECK`. Berth ignores its result, and the engine would keep running its
        // command outside the init's control.
        healthcheck: Some(HealthConfig { test: Some(vec!["NONE".to_owned()]), ..Default::default() }),
        stop_signal: Some(init::STOP_REQUEST.to_owned()),
        host_config: Some(host_config(config, launch, user, mounts)),
        ..bare_body(config, launch, image_id)
    })
}

fn host_config(config: &Config, launch: &Launch, user: User, mounts: Vec<Mount>) -> HostConfig {
    let limits = &launch.params.limits;
    let shares = limits.cpu_milli.unwrap_or(0).saturating_mul(SHARES_PER_CORE) / 1000;
    let cpu_quota_us = limits.cpu_max.map(|max| saturating_i64(max).saturating_mul(CPU_PERIOD_US / 1000));
    let memory = limits.memory_max.map(saturating_i64);

    let tmpfs = launch.params.container.tmpfs.iter();
    // Set the tmpfs owner as well as its mode, because the engine ignores the mode if the directory exists in
    // the image.
    let owner = format!(",uid={},gid={}", user.id, user.group);
    let tmpfs = tmpfs.map(|path| (path.clone(), format!("rw,nosuid,nodev,mode=1777{owner}")));

    // Encrypted output is twice as large.
    let growth = if uses_secrets(&launch.params) { 2 } else { 1 };
    let log = HashMap::from([
        ("max-size".to_owned(), (config.log.segment_bytes * growth).to_string()),
        ("max-file".to_owned(), config.log.segments.to_string()),
    ]);

    let rights = &launch.params.security;
    let mut security = Vec::new();
    let mut capabilities = rights.capabilities.clone();
    if user.is_restricted {
        security.push("no-new-privileges:true".to_owned());
    } else {
        capabilities.extend(DEFAULT_CAPABILITIES.map(str::to_owned));
    }
    if rights.disable_seccomp {
        security.push("seccomp=unconfined".to_owned());
    }

    HostConfig {
        security_opt: Some(security),
        cap_drop: Some(vec!["ALL".to_owned()]),
        cap_add: Some(capabilities),
        devices: Some(rights.devices.iter().map(|path| device(path)).collect()),
        privileged: Some(rights.privileged),
        // Use a CFS quota instead of `nano_cpus`, which the engine rejects if it exceeds the host's CPU
        // count.
        cpu_period: cpu_quota_us.is_some().then_some(CPU_PERIOD_US),
        cpu_quota: cpu_quota_us,
        tmpfs: Some(tmpfs.collect()),
        shm_size: launch.params.container.shared_memory.map(saturating_i64),
        init: Some(false),
        pids_limit: Some(saturating_i64(limits.pids)),
        cpu_shares: Some(saturating_i64(shares.clamp(SHARES_RANGE.0, SHARES_RANGE.1))),
        memory,
        // Setting the memory-plus-swap limit to the memory limit disables swap.
        memory_swap: memory,
        // Keep the exited container, because it holds the attempt's result until that result is acknowledged.
        auto_remove: Some(false),
        restart_policy: Some(RestartPolicy {
            name: Some(RestartPolicyNameEnum::NO),
            maximum_retry_count: None,
        }),
        log_config: Some(HostConfigLogConfig { typ: Some("json-file".to_owned()), config: Some(log) }),
        mounts: Some(mounts),
        ..Default::default()
    }
}

/// Maps a host device to the same path in the container.
pub(super) fn device(path: &str) -> DeviceMapping {
    DeviceMapping {
        path_on_host: Some(path.to_owned()),
        path_in_container: Some(path.to_owned()),
        cgroup_permissions: Some("rwm".to_owned()),
    }
}

/// CFS bandwidth period in microseconds.
const CPU_PERIOD_US: i64 = 100_000;

fn saturating_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
