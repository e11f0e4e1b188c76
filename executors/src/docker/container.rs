//! Builds the configuration of a container, with the options that are always set.
//!
//! The submodules prepare its mounts (`host_paths`, `volumes`), its user (`permissions`) and its `ports`, and validate its image
//! (`path_checks`, `program`).

use std::collections::HashMap;
use std::path::Path;

use berth_shim::{OUTPUT_FILE, SOCKET_IN_SANDBOX};
use bollard::models::{
    ContainerCreateBody, ContainerSummary, DeviceMapping, HostConfig, HostConfigLogConfig, ImageConfig,
    Mount, MountType, RestartPolicy, RestartPolicyNameEnum,
};

use super::Config;
use super::attempt::record::ContainerRecord;
use crate::executor::Launch;
use permissions::{User, Writable};

pub(super) mod host_paths;
pub(super) mod path_checks;
pub(super) mod permissions;
pub(super) mod ports;
pub(super) mod program;
pub(super) mod volumes;

/// Processor shares of one core.
const SHARES_OF_CORE: u64 = 1024;
/// The smallest and the largest number of shares that the kernel accepts.
const SHARES: (u64, u64) = (2, 262_144);

/// The name of an attempt's container. It is unique in the engine, so there can be no second one.
pub(super) fn name(config: &Config, attempt_name: &str) -> String {
    let fits = |c: char| if c.is_ascii_alphanumeric() || "_.-".contains(c) { c } else { '-' };
    format!("berth-{}-{attempt_name}", config.agent).chars().map(fits).collect()
}

/// The labels by which the containers of this agent are found.
pub(super) fn labels_of_agent(config: &Config) -> Vec<String> {
    vec![format!("berth.agent={}", config.agent)]
}

/// The labels by which the container of one attempt is found.
pub(super) fn labels_of_attempt(config: &Config, launch: &Launch) -> Vec<String> {
    let mut labels = labels_of_agent(config);
    labels.push(format!("berth.attempt={}", launch.attempt.0));
    labels.push(format!("berth.name={}", launch.name));
    labels
}

/// The name of the container of an attempt that may have been begun: the recorded one, or else the one that
/// it would get now.
pub(super) fn of_attempt(config: &Config, launch: &Launch) -> String {
    let noted = ContainerRecord::find(&launch.dir).flatten().map(|trace| trace.container);
    noted.unwrap_or_else(|| name(config, &launch.name))
}

/// The name of a listed container.
pub(super) fn listed_name(listed: &ContainerSummary) -> Option<String> {
    Some(listed.names.as_ref()?.first()?.trim_start_matches('/').to_owned())
}

/// Builds the whole container from the image with this id. The name of the image is only for people. Fails
/// when a path is not valid text, because it cannot be mounted.
pub(super) fn body(
    config: &Config,
    launch: &Launch,
    image_id: &str,
    (image, command): (&str, &[String]),
    own: &ImageConfig,
    (user, places): (User, &Writable),
) -> Result<ContainerCreateBody, String> {
    let text = |path: &Path| {
        path.to_str().map(str::to_owned).ok_or_else(|| format!("the path {} is no text", path.display()))
    };
    let mount = |source: &Path, target: &Path| {
        let (source, target) = (Some(text(source)?), Some(text(target)?));
        Ok::<_, String>(Mount { source, target, typ: Some(MountType::BIND), ..Default::default() })
    };
    let options = &launch.what.container;
    let (dir, work) = (places.own(), text(&places.work())?);
    let mut mounts = vec![mount(&dir, &dir)?, mount(&places.tmp(), Path::new("/tmp"))?];
    if let Some(run) = &places.run {
        mounts.push(mount(run, run)?);
    }
    let socket = SOCKET_IN_SANDBOX.to_owned();
    let at = Path::new(SOCKET_IN_SANDBOX).parent().unwrap_or(Path::new("/"));
    mounts.push(Mount { read_only: Some(true), ..mount(&places.said(), at)? });
    if let Some(dir) = options.work_dir.as_deref().or(own.working_dir.as_deref()).filter(|dir| is_own(dir)) {
        for file in &launch.what.files {
            mounts.push(mount(&places.work().join(&file.path), &Path::new(dir).join(&file.path))?);
        }
    }
    let has_dir = own.working_dir.as_deref().is_some_and(is_own);
    let mut env: Vec<String> = launch.what.env.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let output = text(&launch.dir.join(OUTPUT_FILE))?;
    for (key, value) in
        [("BERTH_OUTPUT", &output), ("HOME", &work), ("BERTH_SOCK", &socket), ("NOTIFY_SOCKET", &socket)]
    {
        let of_image = own.env.iter().flatten().filter_map(|variable| variable.split_once('='));
        if launch.what.env.iter().all(|(set, _)| set != key)
            && of_image.into_iter().all(|(set, _)| set != key)
        {
            env.push(format!("{key}={value}"));
        }
    }
    let mut labels = labels_of_attempt(config, launch);
    labels.push(format!("berth.node={}", config.node));
    labels.push(format!("berth.image={image}"));
    let labels = labels.iter().filter_map(|label| label.split_once('='));
    Ok(ContainerCreateBody {
        image: Some(image_id.to_owned()),
        cmd: (!command.is_empty()).then(|| command.to_vec()),
        env: Some(env),
        user: Some(format!("{}:{}", user.id, user.group)),
        working_dir: options.work_dir.clone().or((!has_dir).then_some(work)),
        entrypoint: (!options.entrypoint.is_empty()).then(|| options.entrypoint.clone()),
        labels: Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()),
        host_config: Some(host_config(config, launch, user, mounts)),
        ..Default::default()
    })
}

/// True for a working directory of a container's own.
fn is_own(dir: &str) -> bool {
    !matches!(dir, "" | "/")
}

fn host_config(config: &Config, launch: &Launch, user: User, mounts: Vec<Mount>) -> HostConfig {
    let shares = launch.what.limits.cpu_milli.unwrap_or(0).saturating_mul(SHARES_OF_CORE) / 1000;
    let memory = launch.what.limits.memory_max.map(number);
    let tmpfs = launch.what.container.tmpfs.iter();
    // Where the image has the directory, the engine keeps the permissions of that, and only the owner counts.
    let owner = format!(",uid={},gid={}", user.id, user.group);
    let tmpfs = tmpfs.map(|path| (path.clone(), format!("rw,nosuid,nodev,mode=1777{owner}")));
    let log = HashMap::from([
        ("max-size".to_owned(), config.log.segment_bytes.to_string()),
        ("max-file".to_owned(), config.log.segments.to_string()),
    ]);
    let rights = &launch.what.rights;
    let mut security = vec!["no-new-privileges:true".to_owned()];
    if rights.all_system_calls {
        security.push("seccomp=unconfined".to_owned());
    }
    HostConfig {
        security_opt: Some(security),
        cap_drop: Some(vec!["ALL".to_owned()]),
        cap_add: Some(rights.capabilities.clone()),
        devices: Some(rights.devices.iter().map(|path| device(path)).collect()),
        privileged: Some(rights.privileged),
        // The engine refuses more `nano_cpus` than the machine has, and takes any quota.
        cpu_period: launch.what.limits.cpu_max.map(|_| CPU_PERIOD_US),
        cpu_quota: launch.what.limits.cpu_max.map(|max| number(max).saturating_mul(CPU_PERIOD_US / 1000)),
        readonly_rootfs: Some(!launch.what.container.writable),
        tmpfs: Some(tmpfs.collect()),
        shm_size: launch.what.container.shared_memory.map(number),
        init: Some(true),
        pids_limit: Some(number(launch.what.limits.pids)),
        cpu_shares: Some(number(shares.clamp(SHARES.0, SHARES.1))),
        memory,
        // Equal to `memory`, so that there is no swap on top of it.
        memory_swap: memory,
        // The container is the proof of its end until that end is acknowledged.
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

/// A device of the machine at the same path in the container.
pub(super) fn device(path: &str) -> DeviceMapping {
    DeviceMapping {
        path_on_host: Some(path.to_owned()),
        path_in_container: Some(path.to_owned()),
        cgroup_permissions: Some("rwm".to_owned()),
    }
}

/// The span for which the quota of processor time counts, in microseconds.
const CPU_PERIOD_US: i64 = 100_000;

fn number(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}
