//! Turns the launch spec of a sandbox into that of a container.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use berth_shim::Owner;
use berth_shim::record::{ContainerSpec, FileMount, LaunchSpec, SandboxSpec};

use super::Error;
use crate::container::users::{self, ImageUser};
use crate::container::{self, Command, DEFAULT_CAPABILITIES, host_paths, init, ports};
use crate::exec::Config;
use crate::executor::Launch;
use crate::images::store::UnpackedImage;
use crate::{networks, staging};

/// The rest of Docker's default capabilities. They have no effect in a user namespace that owns neither the network nor
/// the devices, but the kernel refuses to run a file that asks for a missing one, as Debian's `ping` does.
const INERT_CAPABILITIES: [&str; 2] = ["MKNOD", "NET_RAW"];

/// Returns the path of the executable that all containers mount as their init.
fn init_file(config: &Config) -> PathBuf {
    config.root_dir.with_file_name("container-init")
}

/// Writes the init's executable. Running containers keep the previous one.
pub(in crate::exec) fn install_init(config: &Config) -> io::Result<()> {
    let file = init_file(config);
    let new = file.with_extension("new");
    fs::write(&new, init::PROGRAM)?;
    fs::set_permissions(&new, Permissions::from_mode(0o755))?;
    fs::rename(new, file)
}

/// A task's settings, combined with those of its image.
pub(super) struct ContainerPlan<'a> {
    image: &'a UnpackedImage,
    pub(super) command: Command,
    user: ImageUser,
}

impl<'a> ContainerPlan<'a> {
    pub(super) fn new(
        config: &Config,
        launch: &Launch,
        image: &'a UnpackedImage,
    ) -> Result<ContainerPlan<'a>, Error> {
        container::validate(launch)?;
        let has_project =
            staging::project_dir(&config.uploads, launch).map_err(Error::host("read the upload"))?.is_some();
        Ok(ContainerPlan {
            image,
            command: Command::new(launch, &image.config, has_project)?,
            user: ImageUser::look_up(
                &users::requested(launch, &image.config),
                &image.users().map_err(container::Error::Cache)?,
            )?,
        })
    }

    pub(super) fn owner(&self) -> Owner {
        self.user.owner
    }

    /// Returns the variables that the image provides. If a name repeats, its first value counts.
    pub(super) fn variables(&self) -> Vec<(&str, String)> {
        let listed = self.image.config.env.iter().rev().filter_map(|variable| variable.split_once('='));
        listed
            .chain([("HOME", self.user.home.as_str())])
            .map(|(name, value)| (name, value.to_owned()))
            .collect()
    }

    /// Completes a spec that already has the task's network and volumes.
    pub(super) fn apply(self, config: &Config, launch: &Launch, spec: &mut LaunchSpec) -> Result<(), Error> {
        let ContainerPlan { image, command, user } = self;
        let sandbox = spec.sandbox.as_mut().ok_or_else(|| Error::no_sandbox("images require"))?;
        let options = &launch.params.container;

        let mut large_ids = image.info.large_ids.clone();
        for id in user.groups.iter().chain([&user.owner.user]) {
            large_ids.insert((*id).into()).map_err(container::Error::from)?;
        }

        if sandbox.no_network && !options.ports.is_empty() {
            return Err(ports::Error::NoNetwork.into());
        }
        let address = sandbox.network.as_deref().and_then(networks::address_of);
        let ports = ports::choose(launch, &config.policy, address.is_none())?;
        spec.environment.extend(ports.iter().map(ports::variable));
        if let Some(hostname) = &sandbox.hostname
            && spec.environment.iter().all(|(name, _)| name != "HOSTNAME")
        {
            spec.environment.push(("HOSTNAME".to_owned(), hostname.clone()));
        }

        // A task that may run as root still gets only the container's.
        if sandbox.user == Some(0) {
            sandbox.user = launch.user();
            sandbox.writable_paths_owner = launch.params.tenant_user;
            sandbox.groups.clear();
        }
        sandbox.capabilities = DEFAULT_CAPABILITIES
            .into_iter()
            .chain(INERT_CAPABILITIES)
            .filter_map(super::launch_spec::capability_number)
            .collect();

        let tmpfs: Vec<PathBuf> = options.tmpfs.iter().map(PathBuf::from).collect();
        sandbox.read_only_paths = mountable_host_paths(sandbox, launch, image, &tmpfs)
            .map_err(Error::host("look up the node's host paths"))?;

        spec.command =
            [init::entrypoint(launch, &command, [Path::new(""); 2]), command.words.clone()].concat();
        let mut files = command.files;
        files.push(FileMount {
            source: init_file(config),
            target: init::PATH_IN_CONTAINER.into(),
            read_only: true,
        });

        sandbox.container = Some(Box::new(ContainerSpec {
            layers: image.layers.iter().map(|lease| lease.entry.clone()).collect(),
            large_ids,
            user: user.owner,
            groups: user.groups,
            program: command.words[0].clone(),
            work_dir: command.work_dir,
            files,
            image_volumes: image.config.volumes.clone(),
            tmpfs,
            shared_memory: options.shared_memory,
            address,
            ports,
        }));
        Ok(())
    }
}

/// Returns the read-only host paths that fit in with the container's other mounts and its working directory.
fn mountable_host_paths(
    sandbox: &SandboxSpec,
    launch: &Launch,
    image: &UnpackedImage,
    tmpfs: &[PathBuf],
) -> io::Result<Vec<PathBuf>> {
    let mut occupied = [tmpfs, &sandbox.writable_paths, &["/tmp".into()]].concat();
    occupied.extend(sandbox.volumes.iter().map(|volume| volume.target.clone()));

    let image_dir = Path::new(&image.config.work_dir);
    let selected = host_paths::select(&sandbox.read_only_paths, &launch.dir, image_dir, &occupied)?;

    host_paths::check_private_files(&selected, &sandbox.private_files)?;
    host_paths::check_private_files(&sandbox.writable_paths, &sandbox.private_files)?;
    Ok(selected)
}
