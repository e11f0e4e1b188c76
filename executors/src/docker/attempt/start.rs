//! Creates and starts the container of an attempt.
//!
//! An attempt is one execution of a task, and must never start twice, even across a restart of the agent.
//!
//! 1. `try_start` checks the node's policy, pulls the image, and waits for its turn to start.
//! 2. `create_and_start` creates the record file that rules out a second start. It then prepares the devices,
//!    files, mounts and network, checks them against the image, and has the Docker engine create the
//!    container.
//! 3. `start_created` starts the container, and connects it to its tenant's services.
//!
//! A container is unrestricted if the policy's `docker_engine` names its tenant: it gets the image's user and
//! Docker's default capabilities. Any other is restricted, and by default runs as its run's unprivileged
//! user.

use std::future::pending;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use berth_shim::cgroup::CgroupSet;
use berth_shim::fault;
use berth_shim::image::FailureKind;
use berth_shim::process::Process;
use berth_shim::record::SecretDir;
use berth_shim::record::{FailureSource, PortForward};
use berth_types::assignment::FileSource;
use berth_types::job_spec::Network;
use berth_types::job_spec::upload::UPLOAD_DIR;
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use bollard::models::{ContainerCreateBody, ImageConfig, ImageInspect, Mount, MountBindOptions};
use tokio::select;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::record::ContainerRecord;
use super::start_error::Error;
use super::{Attempt, RETRY_DELAY, SinkClosed, open_durable_dirs};
use crate::container::users::{self, ImageUser};
use crate::container::{Command, host_paths, ports, validate};
use crate::docker::container::endpoint::{EndpointPlan, RunningContainer};
use crate::docker::container::image_files::{Probe, Summary};
use crate::docker::container::permissions::{self, PASSWD, User, Writable};
use crate::docker::container::{self, init, mount_points, populate, volumes};
use crate::docker::encryption;
use crate::docker::engine::phase::{Exit, Phase, parse_phase};
use crate::docker::images::{self, Lookup};
use crate::docker::monitor::PROBE_INTERVAL;
use crate::docker::output_log::OutputLog;
use crate::docker::{disconnect, engine, orphans};
use crate::executor::{Event, Kind, exit, function};
use crate::images::helper;
use crate::{cgroups, networks, staging};

/// Maximum time that a container start holds its concurrency permit, so that a hung start does not block
/// other containers.
const START_PERMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a start may continue after a stop request, before it is abandoned.
const ABANDON_START_AFTER: Duration = Duration::from_secs(5);

impl Attempt {
    /// Starts the attempt and monitors it until it finishes.
    pub(in crate::docker) async fn start(mut self, starting: Arc<Semaphore>) -> Result<(), SinkClosed> {
        let result = self.try_start(&starting).await;
        match result {
            Ok(started) => {
                self.container_record(Some(started)).update(&self.launch.dir);

                let attempt = self.launch.attempt;
                let ports = self.ports.clone();
                self.shared.emit(Event::Started { attempt, at: started, ports }).await?;
                self.watch(Some(started)).await
            }
            Err(error) => {
                let fault = self.failure_source(&error).await;
                let cause = error.to_string();
                let reason = if matches!(error, Error::Stopped) {
                    EndReason::Cancelled(cause.clone().into())
                } else {
                    EndReason::StartFailed(cause.clone().into())
                };

                // The directory of an attempt that was started before holds the result of that start.
                if !matches!(error, Error::StartedBefore) {
                    exit::record_not_started(&self.launch.dir, &cause, fault);
                }
                self.report_end(exit::not_started(reason, fault)).await
            }
        }
    }

    async fn try_start(&mut self, starting: &Semaphore) -> Result<Timestamp, Error> {
        let config = &self.shared.config;
        if ContainerRecord::exists(&self.launch.dir).map_err(Error::host("check for an earlier start"))? {
            return Err(Error::StartedBefore);
        }
        if let Some(rejection) =
            config.policy.rejection(&self.launch.params.security, &self.launch.params.labels.tenant)
        {
            return Err(Error::Rights(rejection));
        }
        validate(&self.launch)?;

        // Other attempts can start during the pull.
        let lookup = Lookup { shared: &self.shared, launch: &self.launch };
        let image = self.unless_stopped(Box::pin(lookup.find())).await??;

        let permit = self.unless_stopped(starting.acquire()).await?;
        let is_host_network = self.launch.params.runtime.network == Some(Network::Host);
        let ports = ports::choose(&self.launch, &config.policy, is_host_network)?;
        self.ports = ports::published(&ports);

        // A slow start gives up its permit after the timeout, but continues.
        let mut begin = Box::pin(self.create_and_start(image, &ports));
        let result = timeout(START_PERMIT_TIMEOUT, &mut begin).await;
        drop(permit);
        match result {
            Ok(result) => result,
            Err(_) => begin.await,
        }
    }

    /// Runs `work` until it finishes or the attempt is asked to stop.
    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        select! {
            result = work => Ok(result),
            () = self.stop_requested() => Err(Error::Stopped),
        }
    }

    async fn stop_requested(&self) {
        if self.stop_request.clone().wait_for(Option::is_some).await.is_err() {
            pending::<()>().await;
        }
    }

    /// Determines what to blame for a start failure. If the Docker engine died, the failure counts against
    /// neither the task nor the node.
    async fn failure_source(&mut self, error: &Error) -> FailureSource {
        if !error.is_engine_unresponsive() || self.shared.engine.is_responsive().await {
            return error.failure_source();
        }

        // Wait for the next engine health check to mark the executor unavailable, so that the task is not
        // placed on this node again.
        let _ = timeout(PROBE_INTERVAL + RETRY_DELAY, self.stop_request.wait_for(Option::is_some)).await;
        FailureSource::AgentRestart
    }

    /// Returns the name of the Docker network for the container, and reserves its ports if that is the host's.
    async fn network(&self) -> Result<&'static str, Error> {
        let may_use_host =
            self.shared.config.policy.host_network.tenants.includes(&self.launch.params.labels.tenant);
        match self.launch.params.runtime.network {
            Some(Network::None) => Ok("none"),
            Some(Network::Host) if may_use_host => {
                let registry = self.shared.config.registry.clone();
                let launch = self.launch.clone();
                let reserving = spawn_blocking(move || launch.reserve_host_ports(registry.as_deref()));
                reserving.await.expect("the blocking task does not panic").map_err(Error::HostPorts)?;
                Ok("host")
            }
            Some(Network::Host) => Err(Error::HostNetwork),
            wanted @ (Some(Network::Outbound) | None) => {
                match self.unless_stopped(self.shared.engine.ensure_network()).await?? {
                    Ok(()) => self.check_firewall().await.map(|()| engine::NETWORK),
                    // If the task has no `network` setting, run it without a network instead of failing. This
                    // applies only if the agent is unprivileged or the node's policy allows the host network.
                    Err(error) if wanted.is_none() && (self.launch.user().is_none() || may_use_host) => {
                        tracing::warn!(%error, "cannot create the task network; starting the container without a network");
                        Ok("none")
                    }
                    Err(error) => Err(Error::Network(error)),
                }
            }
        }
    }

    /// Extracts the archives among the files in `work_dir`. A helper does that, because they are a tenant's input.
    async fn unpack_archives(&self, work_dir: PathBuf, user: User) -> Result<(), Error> {
        let program = &self.shared.config.volumes.shim_program;
        // Only a root agent has given the files to the container's user.
        let owner = self.launch.user().map(|_| user.id);

        for (number, file) in self.launch.params.files.iter().enumerate() {
            if !matches!(file.source, FileSource::Output { unpack: true, .. }) {
                continue;
            }

            // The helper is outside the task's limits, so each tenant has one at a time.
            let _turn =
                self.shared.pulls.limits.acquire(&self.launch.params.labels.tenant, "unpack", 1).await;
            let dir = work_dir.join(staging::stored_path(number, file));
            if let Err(failure) = helper::unpack_output(program, dir, owner).await {
                let is_node_error = failure.kind == FailureKind::Node;
                return Err(Error::NotStarted {
                    cause: format!("cannot unpack an output into `{}`: {failure}", file.path),
                    failure_source: if is_node_error { FailureSource::Node } else { FailureSource::Task },
                });
            }
        }
        Ok(())
    }

    /// Checks the firewall, and repairs it if necessary, before a container joins the task network.
    async fn check_firewall(&self) -> Result<(), Error> {
        let firewall = Arc::clone(&self.shared.config.firewall);
        let checked = spawn_blocking(move || firewall.check_before_start()).await;
        let checked = checked.expect("the blocking task does not panic");
        checked.map_err(Error::Firewall)
    }

    async fn create_and_start(&self, found: ImageInspect, ports: &[PortForward]) -> Result<Timestamp, Error> {
        self.container_record(None).create(&self.launch.dir).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Error::StartedBefore,
            _ => Error::ContainerRecord(error),
        })?;

        let engine = &self.shared.engine;
        let config = &self.shared.config;
        // Refer to the image by ID from here on, because a tag can move at any time.
        let id = found
            .id
            .ok_or_else(|| Error::Unfit("the Docker engine returned no ID for the image".to_owned()))?;
        let image_config = found.config.unwrap_or_default();
        let defaults = images::defaults(image_config.clone());
        let project =
            staging::project(&config.uploads, &self.launch).map_err(Error::host("read the upload"))?;
        let has_project = project.is_some();
        let command = Command::new(&self.launch, &defaults, has_project)?;
        function::expect_result(&self.launch, &command.words).map_err(Error::ContainerRecord)?;

        // Check for an existing container too, because the attempt's directory may have been wiped while the
        // engine kept the container.
        let labels = container::attempt_labels(config, &self.launch);
        if !self.unless_stopped(engine.list(&labels)).await??.is_empty() {
            return Err(Error::StartedBefore);
        }

        let devices =
            config.devices.allocate(Kind::Container, self.launch.attempt, &self.launch.params.resources)?;
        let writable = Writable::of(&self.launch).map_err(Error::ContainerRecord)?;
        let summary = self.unless_stopped(Box::pin(self.summarize_if_unrestricted(&id))).await??;
        let user = self.user(&users::requested(&self.launch, &defaults), summary.as_deref())?;

        // Fill the task's directories on the host.
        let secrets = self.fetch_secrets().await?;
        let output_key =
            secrets.as_ref().map(|secrets| encryption::prepare(&self.launch.dir, secrets)).transpose();
        let output_key = output_key.map_err(Error::host("store the key for the task's output"))?;
        let dirs = writable.clone();
        let files = self.launch.params.files.clone();
        let secret_dir = secrets.clone();
        let variables = self.launch.params.secret_env.clone();
        let preparing = spawn_blocking(move || {
            dirs.prepare(user, &files, project, secret_dir.as_ref())?;
            let secret_env = dirs.prepare_secret_env(user, &variables, secret_dir.as_ref())?;
            dirs.open_to_other_users(user, secret_dir.as_ref()).map(|()| secret_env)
        });
        let secret_env = preparing.await.expect("the blocking task does not panic")?;
        self.unless_stopped(Box::pin(self.unpack_archives(writable.work(), user))).await??;

        // Keep the volume staging mounts until the container is running. Dropping this value unmounts them.
        let volume_mounts = self.mount_volumes(user, writable.run.clone()).await?;
        let mut body = container::body(config, &self.launch, &id, &command, &defaults, user, &writable)
            .map_err(Error::Unfit)?;
        let variables = devices.variables.into_iter().chain(ports.iter().map(ports::variable));
        body.env.get_or_insert_default().extend(
            variables.map(|(key, value)| format!("{key}={value}")).chain(secret_env).chain(output_key),
        );

        let host = body.host_config.get_or_insert_default();
        host.devices.get_or_insert_default().extend(devices.paths.iter().map(|path| container::device(path)));
        let groups = devices.groups.into_iter().chain(writable.supplementary_group(user));
        host.group_add = Some(groups.map(|group| group.to_string()).collect());

        let network = self.network().await?;
        if !self.ports.is_empty() && network == "none" {
            return Err(ports::Error::NoNetwork.into());
        }
        host.network_mode = Some(network.to_owned());
        host.cgroup_parent = engine.cgroup_parent();
        let pids_max = cgroups::containers::pids_max().map_err(io::Error::other);
        let pids_max = pids_max.map_err(Error::host("read the host's limit on processes"))?;
        host.pids_limit = host.pids_limit.min(i64::try_from(pids_max).ok());

        let mounts = host.mounts.get_or_insert_default();
        mounts.extend(volume_mounts.mounts.iter().cloned());
        self.add_bind_mounts(mounts, user, &writable, &defaults.work_dir, has_project, secrets).await?;

        if network != "host" {
            container::ports::publish(ports, &mut body);
        }
        let endpoint = EndpointPlan::new(config.registry.as_deref(), &self.launch, network, &mut body)
            .map_err(Error::PlanEndpoint)?;
        if let Some(home) = self.home {
            body.labels.get_or_insert_default().extend(orphans::labels(home));
        }

        let fitting = Box::pin(self.fit_to_image(&mut body, &command, &image_config, user, &writable));
        self.unless_stopped(fitting).await??;
        if let Some(summary) = summary {
            Box::pin(self.fill_empty_volumes(&body, &summary, user)).await?;
        }

        let shared = Arc::clone(&self.shared);
        let launch = self.launch.clone();
        let opening = spawn_blocking(move || open_durable_dirs(&shared, &launch));
        let opened = self.unless_stopped(opening).await?.expect("the blocking task does not panic");
        let durable_dirs = opened.map_err(Error::host("prepare the sync of the task's files"))?;
        self.durable_dirs.get_or_init(|| durable_dirs);

        if self.launch.restarts > 0 {
            OutputLog::resume(&self.launch.dir, config.log).begin_container().map_err(Error::ResumeLog)?;
        }
        let mounts = body.host_config.iter().flat_map(|config| config.mounts.iter().flatten());
        let sources = mounts.filter_map(|mount| mount.source.clone()).collect();
        let created = self.unless_stopped(Box::pin(engine.create(&self.container, body))).await?;
        created.map_err(|error| Error::of_creation(error, sources))?;
        self.start_created(endpoint).await
    }

    /// Adds the mounts of the user database, the policy's host paths, the project and the secrets.
    async fn add_bind_mounts(
        &self,
        mounts: &mut Vec<Mount>,
        user: User,
        writable: &Writable,
        work_dir: &str,
        has_project: bool,
        secrets: Option<SecretDir>,
    ) -> Result<(), Error> {
        if user.is_restricted && self.launch.params.security.user.is_none() {
            mounts.push(volumes::bind(&writable.passwd_file(), PASSWD.as_ref(), true));
        }

        let read_only =
            self.host_paths(mounts, work_dir).await.map_err(Error::host("look up the node's host paths"))?;
        mounts.extend(read_only);

        if has_project {
            mounts.push(volumes::bind(&writable.work(), UPLOAD_DIR.as_ref(), false));
        }
        if let Some(secrets) = secrets {
            mounts.push(volumes::bind(&secrets.files(), &secrets.files(), true));
        }
        Ok(())
    }

    /// Returns the directory with the task's secrets, if it has any.
    async fn fetch_secrets(&self) -> Result<Option<SecretDir>, Error> {
        let store = self.shared.config.secrets.clone();
        let launch = self.launch.clone();
        let fetching = spawn_blocking(move || store.prepare(Kind::Container, &launch));
        Ok(fetching.await.expect("the blocking task does not panic")?)
    }

    /// Copies the image's files into the empty volumes that would hide them, as Docker does for its own volumes.
    async fn fill_empty_volumes(
        &self,
        body: &ContainerCreateBody,
        summary: &Summary,
        user: User,
    ) -> Result<(), Error> {
        let volumes = self.launch.params.volumes.iter().filter(|volume| !volume.read_only);
        let mut targets: Vec<&str> = volumes.map(|volume| volume.path.as_str()).collect();
        targets.extend(summary.has_files_in_tmp.then_some("/tmp"));

        // Fill volumes for one of the tenant's tasks at a time. Another could otherwise find a half-filled
        // volume, skip it as not empty, and start with files missing.
        // For the same reason, a stop ends only the wait for the turn, and not the copy.
        let turn = self.shared.pulls.limits.acquire(&self.launch.params.labels.tenant, "fill", 1);
        let _only_filler = self.unless_stopped(turn).await?;
        let targets = populate::empty_targets(body, &targets).map_err(Error::host("read a volume"))?;
        Ok(populate::fill_empty(&self.shared.engine, &self.container, body, &targets, user.owner()).await?)
    }

    async fn start_created(&self, endpoint: EndpointPlan) -> Result<Timestamp, Error> {
        if self.stop_request.borrow().is_some() {
            return Err(Error::Stopped);
        }

        if let Some(disconnect_timeouts) = &self.shared.config.disconnect_timeouts {
            disconnect_timeouts
                .register(&self.launch, &self.container, None, CgroupSet::default())
                .map_err(Error::ContainerRecord)?;
        }

        endpoint.reset_gate(&self.launch).map_err(Error::host("prepare the container's start gate"))?;

        // Bind the progress socket before starting the container, because the task may report progress
        // immediately.
        match berth_shim::hear_at(&permissions::progress_dir(&self.launch.dir)) {
            Ok(socket) => {
                self.socket.get_or_init(|| socket);
            }
            // The output log tries again once the container is running.
            Err(error) => {
                tracing::debug!(container = self.container, %error, "cannot bind the progress socket")
            }
        }

        let (started, running) = select! {
            started = self.start_container() => started?,
            () = self.abandon_start() => return Err(Error::Stopped),
        };
        self.attach(endpoint, running).await?;
        Ok(started)
    }

    /// Reads the image's user databases, and checks whether its `/tmp` has files. Returns `None` unless the policy grants
    /// the engine to the tenant.
    async fn summarize_if_unrestricted(&self, id: &str) -> Result<Option<Arc<Summary>>, Error> {
        let config = &self.shared.config;
        if !config.policy.docker_engine.tenants.includes(&self.launch.params.labels.tenant) {
            return Ok(None);
        }
        let body = container::bare_body(config, &self.launch, id);
        let probe = Probe::new(&self.shared.image_files, &self.shared.engine, &self.container, &body);
        Ok(Some(probe.into_summary().await?))
    }

    /// Returns the `requested` user of an unrestricted container, which has a `summary`, or else the restricted one.
    fn user(&self, requested: &str, summary: Option<&Summary>) -> Result<User, Error> {
        if let Some(summary) = summary {
            let owner = ImageUser::look_up(requested, &summary.users)?.owner;
            return Ok(User { id: owner.user, group: owner.group, is_restricted: false });
        }

        let user = User::restricted(&self.launch);
        if user.id != 0 && !self.launch.params.security.capabilities.is_empty() {
            let message = "the task's `capabilities` would have no effect, because the engine runs it as an unprivileged \
                           user; add `user: 0` to `security`, or grant the tenant `docker_engine` in the node's policy";
            return Err(Error::Rights(message.to_owned()));
        }
        Ok(user)
    }

    /// Connects the started container to services, or else removes it.
    async fn attach(&self, plan: EndpointPlan, running: Option<RunningContainer>) -> Result<(), Error> {
        let registry = self.shared.config.registry.clone();
        let launch = self.launch.clone();
        let attaching = spawn_blocking(move || {
            networks::isolate_bridge_ports();
            plan.attach(registry.as_deref(), &launch, running)
        });
        let Err(cause) = attaching.await.expect("the blocking task does not panic") else { return Ok(()) };

        self.force_remove().await;
        Err(Error::AttachEndpoint(cause))
    }

    /// Checks the container against the files of its image. If the image lacks the working directory, mounts
    /// the task's own there.
    async fn fit_to_image(
        &self,
        body: &mut ContainerCreateBody,
        command: &Command,
        image: &ImageConfig,
        user: User,
        dirs: &Writable,
    ) -> Result<(), Error> {
        let points = mount_points::list(body.host_config.get_or_insert_default(), image, &self.launch, dirs)?;

        let mut files = Probe::new(&self.shared.image_files, &self.shared.engine, &self.container, body);
        // A tenant that is trusted with the engine needs no checks that only protect the host from it.
        let mut mounts = if user.is_restricted {
            files.protect_engine();
            mount_points::check(&mut files, points).await?
        } else {
            mount_points::locate(&mut files, points).await?
        };
        let missing = command.missing_work_dir(&mut files, &mounts).await?;
        mounts.extend(missing.clone());
        command.check_executable(&mut files, &mounts).await?;
        files.close().await?;

        let binds = body.host_config.get_or_insert_default().mounts.get_or_insert_default();
        binds.extend(missing.map(|dir| volumes::bind(&dirs.work(), &dir, false)));
        Ok(())
    }

    /// Returns once the attempt has been asked to stop and its task can no longer start.
    ///
    /// While a start hangs, the engine answers no request about the container, so it cannot cancel the start.
    /// `init::revoke` instead truncates the container's entry point program, after which a late start cannot
    /// run the task. That is refused if the program has already started.
    async fn abandon_start(&self) {
        self.stop_requested().await;
        sleep(ABANDON_START_AFTER).await;
        while !init::revoke(&self.launch.dir) {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Builds the mounts for the policy's `host_paths`, given the container's other mounts and the image's
    /// working directory.
    async fn host_paths(&self, others: &[Mount], work_dir: &str) -> io::Result<Vec<Mount>> {
        let occupied = others
            .iter()
            .filter_map(|mount| mount.target.as_ref())
            .chain(&self.launch.params.container.tmpfs);
        let occupied = Vec::from_iter(occupied.map(PathBuf::from));
        let work_dir = PathBuf::from(work_dir);
        let paths = self.shared.config.policy.host_paths_for(&self.launch);
        let dir = self.launch.dir.clone();
        let private_files = self.shared.config.policy.private_files.clone();
        let selecting = spawn_blocking(move || {
            let selected = host_paths::select(&paths, &dir, &work_dir, &occupied)?;
            host_paths::check_private_files(&selected, &private_files).map(|()| selected)
        });
        let selected = selecting.await.expect("the blocking task does not panic")?;

        // Exclude submounts, because older engines would leave them writable.
        let non_recursive = || Some(MountBindOptions { non_recursive: Some(true), ..Default::default() });
        Ok(selected
            .iter()
            .map(|path| Mount { bind_options: non_recursive(), ..volumes::bind(path, path, true) })
            .collect())
    }

    async fn mount_volumes(
        &self,
        user: User,
        run_dir: Option<PathBuf>,
    ) -> Result<volumes::StagingMounts, Error> {
        let config = &self.shared.config;
        let policy = config.policy.clone();
        let config = config.volumes.clone();
        let launch = self.launch.clone();
        let mounting = spawn_blocking(move || {
            policy
                .create_tenant_dirs(&launch)
                .map_err(Error::host("create the tenant's writable directory"))?;
            let shares = policy.writable_paths_for(&launch);
            Ok(volumes::StagingMounts::create(&config, &launch, user, run_dir.as_deref(), &shares)?)
        });
        mounting.await.expect("the blocking task does not panic")
    }

    /// Records the init process and its cgroups, so that a disconnect timeout can be enforced without the engine.
    fn record_init(&self, container_id: &str, init: Process) -> io::Result<()> {
        let Some(timeouts) = &self.shared.config.disconnect_timeouts else { return Ok(()) };
        let cgroups = disconnect::freezer_of(container_id, init)?;
        timeouts.register(&self.launch, &self.container, Some(init), cgroups)
    }

    /// Asks the engine to start the container. If the request fails, returns the cause and what to blame.
    async fn request_start(&self) -> Option<(String, FailureSource)> {
        let engine = &self.shared.engine;
        match engine.start(&self.container).await {
            Ok(()) => None,
            Err(engine::Error::Refused { status: 400..500, message, .. }) => {
                Some((message, FailureSource::Task))
            }
            Err(engine::Error::Refused { message, .. }) => {
                Some((container::ports::explain(message, &self.ports), FailureSource::MissingProgram))
            }
            Err(error) if engine.is_responsive().await => {
                Some((error.to_string(), FailureSource::MissingProgram))
            }
            Err(_) => Some(("the Docker engine stopped responding".to_owned(), FailureSource::AgentRestart)),
        }
    }

    /// Starts the created container. The engine may start it even if the request fails, so this either
    /// confirms the start or removes the container.
    ///
    /// Returns the start time. The second value is `None` if the container has already exited, or its process
    /// is not visible to the agent.
    async fn start_container(&self) -> Result<(Timestamp, Option<RunningContainer>), Error> {
        let engine = &self.shared.engine;
        let rejection = self.request_start().await;
        let not_started = |message: String| {
            let (cause, fault) = rejection.clone().unwrap_or((message, FailureSource::Task));
            Error::NotStarted { cause, failure_source: fault }
        };

        // Only the container's state tells whether it has started, whatever the response was.
        let deadline = tokio::time::Instant::now() + fault::RETRY_PERIOD;
        loop {
            let inspected = engine.inspect(&self.container).await;
            let hosts =
                inspected.as_ref().ok().and_then(|response| response.hosts_path.as_ref()).map(PathBuf::from);
            let id = inspected.as_ref().ok().and_then(|response| response.id.clone());
            match inspected {
                Ok(response) => match parse_phase(response) {
                    Phase::Running { started, init } => {
                        let (init, recorded) = match (init, id) {
                            (Ok(Some(init)), Some(id)) => (Some(init), self.record_init(&id, init)),
                            (Ok(init), _) => (init, Ok(())),
                            (Err(error), _) => (None, Err(error)),
                        };
                        if let Err(error) = recorded {
                            if fault::is_node_error(&error) && tokio::time::Instant::now() < deadline {
                                sleep(RETRY_DELAY).await;
                                continue;
                            }
                            // The container can still be stopped through the engine.
                            tracing::warn!(container = self.container, %error, "cannot record a container's init process");
                        }

                        let running = init.zip(hosts).map(|(init, hosts)| RunningContainer { init, hosts });
                        return Ok((started, running));
                    }
                    Phase::Exited(Exit { started, .. }) => return Ok((started, None)),
                    Phase::NotStarted(message) => {
                        if engine.remove(&self.container).await.is_ok() {
                            return Err(not_started(message));
                        }
                    }
                },
                Err(error) if error.is_not_found() => {
                    let gone = "the container was removed externally".to_owned();
                    return Err(not_started(gone));
                }
                Err(error) => {
                    tracing::debug!(container = self.container, %error, "cannot inspect container; retrying")
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
