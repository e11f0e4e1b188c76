//! Creates and starts the container of an attempt.

use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use berth_shim::record::Fault;
use berth_types::job_spec::Network;
use berth_types::job_spec::upload::UPLOAD_DIR;
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;
use bollard::models::{ImageInspect, Mount};
use tokio::select;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::record::ContainerRecord;
use super::start_error::Error;
use super::{AGAIN, Attempt, Unheard};
use crate::docker::container::permissions::{self, USERS, User, Writable};
use crate::docker::container::{self, host_paths, ports, program, volumes};
use crate::docker::engine::phase::{Over, Phase, see};
use crate::docker::monitor::PROBE_EVERY;
use crate::docker::{engine, orphans};
use crate::executor::{Event, Kind, Program, exit};
use crate::staging;

/// After so long, a start that hangs no longer keeps other containers from starting.
const PERMIT_MAX: Duration = Duration::from_secs(20);

impl Attempt {
    /// Starts the attempt, and follows it to its end.
    pub(in crate::docker) async fn start(mut self, starting: Arc<Semaphore>) -> Result<(), Unheard> {
        let began = match self.find_image().await {
            Ok(image) => {
                self.ports = ports::choose(&self.launch);
                let permit = starting.acquire().await;
                let mut begin = pin!(self.begin(image));
                let began = timeout(PERMIT_MAX, &mut begin).await;
                drop(permit);
                match began {
                    Ok(began) => began,
                    Err(_) => begin.await,
                }
            }
            Err(error) => Err(error),
        };
        match began {
            Ok(started) => {
                self.trace(Some(started)).update(&self.launch.dir);
                let (attempt, ports) = (self.launch.attempt, self.ports.clone());
                self.shared.emit(Event::Started { attempt, at: started, ports }).await?;
                self.watch(Some(started)).await
            }
            Err(error) => {
                let fault = self.fault_of(&error).await;
                let (cause, reason) = match error {
                    Error::Stopped => (error.to_string(), EndReason::Cancelled(error.to_string().into())),
                    _ => (error.to_string(), EndReason::StartFailed(error.to_string().into())),
                };
                if !matches!(error, Error::StartedBefore) {
                    exit::record_not_started(&self.launch.dir, &cause, fault);
                }
                self.tell(exit::not_started(reason, fault)).await
            }
        }
    }

    /// Nobody is to blame for a start that has failed because the engine has died.
    async fn fault_of(&mut self, error: &Error) -> Fault {
        if !error.had_no_answer() || self.shared.engine.answers().await {
            return error.fault();
        }
        // Wait for the next probe, so that the task does not return to a dead engine.
        let _ = timeout(PROBE_EVERY + AGAIN, self.wish.wait_for(Option::is_some)).await;
        Fault::Restart
    }

    /// Finds the image of the container. That may take long, and other attempts start meanwhile.
    async fn find_image(&self) -> Result<ImageInspect, Error> {
        let Program::Docker { image, .. } = &self.launch.what.program else { return Err(Error::NotDocker) };
        if ContainerRecord::find(&self.launch.dir).is_some() {
            return Err(Error::StartedBefore);
        }
        if let Some(refusal) = self.shared.config.policy.refusal(&self.launch.what.rights) {
            return Err(Error::Rights(refusal));
        }
        let (engine, config) = (&self.shared.engine, &self.shared.config);
        let how = (config.logins.as_deref(), &config.images);
        let mut wish = self.wish.clone();
        select! {
            found = self.shared.images.find(engine, image, how, &self.launch.dir) => Ok(found?),
            Ok(_) = wish.wait_for(Option::is_some) => Err(Error::Stopped),
        }
    }

    /// Returns the engine's network for the container.
    async fn network(&self) -> Result<&'static str, Error> {
        match self.launch.what.handling.network {
            Some(Network::None) => Ok("none"),
            Some(Network::Host) if self.shared.config.policy.host_network => Ok("host"),
            Some(Network::Host) => Err(Error::HostNetwork),
            wanted @ (Some(Network::Outbound) | None) => match self.shared.engine.ensure_network().await? {
                Ok(()) => Ok(engine::NETWORK),
                // A mere default keeps no work away from an agent that is not root, or whose policy allows less.
                Err(error)
                    if wanted.is_none()
                        && (self.launch.user().is_none() || self.shared.config.policy.host_network) =>
                {
                    tracing::warn!(%error, "a container without `network` in its spec gets none");
                    Ok("none")
                }
                Err(error) => Err(Error::Network(error)),
            },
        }
    }

    async fn begin(&self, found: ImageInspect) -> Result<Timestamp, Error> {
        let Program::Docker { image, command } = &self.launch.what.program else {
            return Err(Error::NotDocker);
        };
        self.trace(None).begin(&self.launch.dir).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Error::StartedBefore,
            _ => Error::ContainerRecord(error),
        })?;
        let (engine, config) = (&self.shared.engine, &self.shared.config);
        // From here on the image is named by its id, because its name can come to mean another image at any
        // time.
        let id =
            found.id.ok_or_else(|| Error::Unfit(format!("the engine gives no id of the image `{image}`")))?;
        let mut own = found.config.unwrap_or_default();
        if !self.launch.what.container.entrypoint.is_empty() {
            // The engine then ignores the command of the image as well.
            own.entrypoint = Some(self.launch.what.container.entrypoint.clone());
            own.cmd = None;
        }
        // The attempt's directory may have been wiped while the engine kept the container.
        if !engine.list(&container::labels_of_attempt(config, &self.launch)).await?.is_empty() {
            return Err(Error::StartedBefore);
        }
        let devices = config.devices.take(Kind::Docker, self.launch.attempt, &self.launch.what.resources)?;
        let places = Writable::of(&self.launch).map_err(Error::ContainerRecord)?;
        let user = User::of(&self.launch);
        let (store, launch) = (config.secrets.clone(), self.launch.clone());
        let secrets = spawn_blocking(move || store.prepare(&launch)).await.expect("it does not panic")?;
        let (wanted, files) = (places.clone(), self.launch.what.files.clone());
        let inside = secrets.clone();
        let preparing = spawn_blocking(move || wanted.prepare(user, &files, inside.as_ref()));
        preparing.await.expect("it does not panic")?;
        // They are needed until the container runs.
        let shown = self.show_volumes(user).await?;
        let what = (image.as_str(), command.as_slice());
        let mut body =
            container::body(config, &self.launch, &id, what, &own, (user, &places)).map_err(Error::Unfit)?;
        body.env
            .get_or_insert_default()
            .extend(devices.variables.iter().map(|(key, value)| format!("{key}={value}")));
        let host = body.host_config.get_or_insert_default();
        host.devices.get_or_insert_default().extend(devices.paths.iter().map(|path| container::device(path)));
        let groups = devices.groups.into_iter().chain(places.further_group(user));
        host.group_add = Some(groups.map(|group| group.to_string()).collect());
        let network = self.network().await?;
        if !self.ports.is_empty() && network == "none" {
            return Err(Error::Unfit("a container without a network has no `ports`".to_owned()));
        }
        host.network_mode = Some(network.to_owned());
        let mounts = host.mounts.get_or_insert_default();
        mounts.extend(shown.mounts.iter().cloned());
        if self.launch.what.rights.user.is_none() {
            mounts.push(volumes::bind(&places.users(), USERS.as_ref(), true));
        }
        let read_only = self.host_paths(mounts, own.working_dir.as_deref().unwrap_or_default()).await;
        let mut shared = config.policy.writable_paths.clone();
        shared.extend(read_only.iter().filter_map(|mount| mount.target.as_ref()).map(PathBuf::from));
        mounts.extend(read_only);
        if let Some(name) = &self.launch.what.upload {
            let dir = config.uploads.join(name);
            let folder = spawn_blocking(move || staging::folder(&dir)).await.expect("it does not panic");
            mounts.push(volumes::bind(&folder.map_err(Error::Upload)?, UPLOAD_DIR.as_ref(), true));
        }
        if let Some(secrets) = secrets {
            mounts.push(volumes::bind(&secrets.files(), &secrets.files(), true));
        }
        ports::publish(&self.launch, &self.ports, &mut body);
        if let Some(home) = self.home {
            body.labels.get_or_insert_default().extend(orphans::labels(home));
        }
        self.shared.layouts.check(engine, (&self.container, &body), (&self.launch, &own), &shared).await?;
        engine.create(&self.container, body).await?;
        program::check(engine, &self.container, &self.launch, what, &own).await.map_err(Error::Unfit)?;
        if self.wish.borrow().is_some() {
            return Err(Error::Stopped);
        }
        if let Some(leashes) = &config.leashes {
            leashes.put_on(&self.launch, &self.container, None).map_err(Error::ContainerRecord)?;
        }
        // A program may say at once how far it is.
        if let Ok(socket) = berth_shim::hear_at(&permissions::said(&self.launch.dir)) {
            let _ = self.socket.set(socket);
        }
        self.set_going().await
    }

    /// The mounts for the `host_paths` of the policy, in a container that has `others` and whose image works in `work_dir`.
    async fn host_paths(&self, others: &[Mount], work_dir: &str) -> Vec<Mount> {
        let taken =
            others.iter().filter_map(|mount| mount.target.as_ref()).chain(&self.launch.what.container.tmpfs);
        let (taken, work_dir) = (Vec::from_iter(taken.map(PathBuf::from)), PathBuf::from(work_dir));
        let (paths, dir) = (self.shared.config.policy.host_paths.clone(), self.launch.dir.clone());
        spawn_blocking(move || host_paths::mounts(&paths, &dir, &work_dir, &taken))
            .await
            .expect("it does not panic")
    }

    async fn show_volumes(&self, user: User) -> Result<volumes::Places, Error> {
        let config = &self.shared.config;
        if self.launch.what.volumes.is_empty() && config.policy.writable_paths.is_empty() {
            return Ok(volumes::Places::default());
        }
        let (config, shares) = (config.volumes.clone(), config.policy.writable_paths.clone());
        let launch = self.launch.clone();
        let making = spawn_blocking(move || volumes::Places::make(&config, &launch, user, &shares));
        Ok(making.await.expect("it does not panic")?)
    }

    /// Starts the container that was made. Without an answer, the engine may start it all the same, so this
    /// function finds out whether it did, or makes it impossible.
    async fn set_going(&self) -> Result<Timestamp, Error> {
        let engine = &self.shared.engine;
        let refused = match engine.start(&self.container).await {
            Ok(()) => None,
            Err(engine::Error::Refused { status: 400..500, message, .. }) => Some((message, Fault::Task)),
            Err(engine::Error::Refused { message, .. }) => {
                Some((ports::explain(message, &self.ports), Fault::Lacking))
            }
            Err(error) if engine.answers().await => Some((error.to_string(), Fault::Lacking)),
            Err(_) => Some(("it has gone away".to_owned(), Fault::Restart)),
        };
        let not_started = |said: String| {
            let (cause, fault) = refused.clone().unwrap_or((said, Fault::Task));
            Error::NotStarted { cause, fault }
        };
        loop {
            match engine.inspect(&self.container).await {
                Ok(answer) => match see(answer) {
                    Phase::Running { started, init } => {
                        if let (Some(leashes), Some(init)) = (&self.shared.config.leashes, init) {
                            // Without it only the engine can stop the container.
                            let _ = leashes.put_on(&self.launch, &self.container, Some(init));
                        }
                        return Ok(started);
                    }
                    Phase::Over(Over { started, .. }) => return Ok(started),
                    Phase::NotStarted(said) => {
                        if engine.remove(&self.container).await.is_ok() {
                            return Err(not_started(said));
                        }
                    }
                },
                Err(error) if error.is_absent() => {
                    let gone = "its container was removed by somebody else".to_owned();
                    return Err(not_started(gone));
                }
                Err(error) => tracing::debug!(container = self.container, %error, "asked again"),
            }
            sleep(AGAIN).await;
        }
    }
}
