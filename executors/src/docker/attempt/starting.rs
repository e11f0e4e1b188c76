//! From the image of a container to its start.

use std::io;
use std::sync::Arc;

use berth_core::job_spec::Network;
use berth_core::reason::EndReason;
use berth_core::time::Timestamp;
use berth_core::upload::UPLOAD_DIR;
use berth_shim::record::Fault;
use bollard::models::ImageInspect;
use nix::unistd::{Gid, Uid};
use tokio::select;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::super::container;
use super::super::phase::{Over, Phase, see};
use super::super::trace::Trace;
use super::super::user::User;
use super::super::writable::{self, Writable};
use super::super::{engine, left_behind, ports, program, volumes};
use super::not_started::Error;
use super::{AGAIN, Attempt, Unheard};
use crate::executor::{Event, Kind, Program};
use crate::{ending, uploads};

impl Attempt {
    /// Starts the attempt, and follows it to its end.
    pub(in crate::docker) async fn start(mut self, starting: Arc<Semaphore>) -> Result<(), Unheard> {
        let began = match self.find_image().await {
            Ok(image) => {
                self.ports = ports::choose(&self.launch);
                let _permit = starting.acquire().await;
                self.begin(image).await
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
                let fault = error.fault();
                let (cause, reason) = match error {
                    Error::Stopped => (error.to_string(), EndReason::Cancelled(error.to_string().into())),
                    _ => (error.to_string(), EndReason::StartFailed(error.to_string().into())),
                };
                if !matches!(error, Error::StartedBefore) {
                    ending::record_not_started(&self.launch.dir, &cause, fault);
                }
                self.tell(ending::not_started(reason, fault)).await
            }
        }
    }

    /// Finds the image of the container. That may take long, and other attempts start meanwhile.
    async fn find_image(&self) -> Result<ImageInspect, Error> {
        let Program::Docker { image, .. } = &self.launch.what.program else { return Err(Error::NotDocker) };
        if Trace::find(&self.launch.dir).is_some() {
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
            wanted @ (Some(Network::Outbound) | None) => {
                let has_one = self.shared.engine.ensure_network(wanted.is_some()).await?;
                Ok(if has_one { engine::NETWORK } else { "none" })
            }
        }
    }

    async fn begin(&self, found: ImageInspect) -> Result<Timestamp, Error> {
        let Program::Docker { image, command } = &self.launch.what.program else {
            return Err(Error::NotDocker);
        };
        self.trace(None).begin(&self.launch.dir).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Error::StartedBefore,
            _ => Error::Trace(error),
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
        let places = Writable::of(&self.launch).map_err(Error::Trace)?;
        let itself = (Uid::effective().as_raw(), Gid::effective().as_raw());
        let usual = self.launch.user().map_or(itself, |user| (user, user));
        let user = User::of(&own, usual, self.launch.what.rights.user);
        let (store, launch) = (config.secrets.clone(), self.launch.clone());
        let secrets = spawn_blocking(move || store.prepare(&launch)).await.expect("it does not panic")?;
        let (owner, wanted, files) = (user.clone(), places.clone(), self.launch.what.files.clone());
        let inside = secrets.clone();
        let preparing = spawn_blocking(move || wanted.prepare(&owner, &files, inside.as_ref()));
        preparing.await.expect("it does not panic")?;
        // They are needed until the container runs.
        let shown = self.show_volumes(&user).await?;
        let what = (image.as_str(), command.as_slice());
        let mut body =
            container::body(config, &self.launch, &id, what, &own, (&user, &places)).map_err(Error::Unfit)?;
        body.env
            .get_or_insert_default()
            .extend(devices.variables.iter().map(|(key, value)| format!("{key}={value}")));
        let host = body.host_config.get_or_insert_default();
        host.devices.get_or_insert_default().extend(devices.paths.iter().map(|path| container::device(path)));
        host.group_add = Some(devices.groups.iter().map(u32::to_string).collect());
        let network = self.network().await?;
        if !self.ports.is_empty() && network == "none" {
            return Err(Error::Unfit("a container without a network has no `ports`".to_owned()));
        }
        host.network_mode = Some(network.to_owned());
        let mounts = host.mounts.get_or_insert_default();
        mounts.extend(shown.mounts.iter().cloned());
        if let Some(name) = &self.launch.what.upload {
            let dir = config.uploads.join(name);
            let folder = spawn_blocking(move || uploads::folder(&dir)).await.expect("it does not panic");
            mounts.push(volumes::bind(&folder.map_err(Error::Upload)?, UPLOAD_DIR.as_ref(), true));
        }
        if let Some(secrets) = secrets {
            mounts.push(volumes::bind(&secrets.files(), &secrets.files(), true));
        }
        ports::publish(&self.launch, &self.ports, &mut body);
        if let Some(home) = self.home {
            body.labels.get_or_insert_default().extend(left_behind::labels(home));
        }
        engine.create(&self.container, body).await?;
        program::check(engine, &self.container, &self.launch, what, &own).await.map_err(Error::Unfit)?;
        if self.wish.borrow().is_some() {
            return Err(Error::Stopped);
        }
        if let Some(leashes) = &config.leashes {
            leashes.put_on(&self.launch, &self.container, None).map_err(Error::Trace)?;
        }
        // A program may say at once how far it is.
        if let Ok(socket) = berth_shim::hear_at(&writable::said(&self.launch.dir)) {
            let _ = self.socket.set(socket);
        }
        self.set_going().await
    }

    async fn show_volumes(&self, user: &User) -> Result<volumes::Places, Error> {
        let config = &self.shared.config;
        if self.launch.what.volumes.is_empty() && config.policy.writable_paths.is_empty() {
            return Ok(volumes::Places::default());
        }
        let (config, shares) = (config.volumes.clone(), config.policy.writable_paths.clone());
        let (launch, user) = (self.launch.clone(), user.clone());
        let making = spawn_blocking(move || volumes::Places::make(&config, &launch, &user, &shares));
        Ok(making.await.expect("it does not panic")?)
    }

    /// Starts the container that was made. Without an answer, the engine may start it all the same, so this
    /// function finds out whether it did, or makes it impossible.
    async fn set_going(&self) -> Result<Timestamp, Error> {
        let engine = &self.shared.engine;
        let refused = match engine.start(&self.container).await {
            Ok(()) => None,
            Err(engine::Error::Refused { status: 400..500, message, .. }) => Some((message, Fault::Task)),
            // The engine itself may be broken, or this container may break it. Nodes with another engine tell.
            Err(engine::Error::Refused { message, .. }) => Some((message, Fault::Lacking)),
            Err(error) => Some((error.to_string(), Fault::Lacking)),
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
