//! Validates the paths that the engine opens as root when it starts a container. The tenant controls them and the image's symlinks.
//!
//! The engine reads the lists of users, and waits for ever if one is a pipe. It enters the working directory before it gives up its rights,
//! so that one must not lie in a directory which the container shares with other tenants.

use std::collections::HashMap;
use std::path::{Component, Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bollard::models::{ContainerCreateBody, HostConfig, ImageConfig};

use super::permissions::USERS;
use crate::docker::engine::{self, Engine};
use crate::executor::Launch;

const GROUPS: &str = "/etc/group";
const OF_KERNEL: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The bits of Go's `FileMode` for all kinds but plain files.
const NO_FILE: u32 = 0x8F28_0000;
/// With so many known paths, all are forgotten.
const KNOWN_MAX: usize = 10_000;

/// Why a container must not start, in words for the user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{0}")]
    Engine(#[from] engine::Error),
    #[error("{0} in the image is no plain file")]
    NoFile(&'static str),
    #[error(
        "{0} is a link in the image, or goes up. This node shares directories with tasks, so name the real path"
    )]
    Link(PathBuf),
    #[error(
        "{path} lies inside {place}, and the engine would open it as root. This node shares directories with tasks, so it refuses that: \
         use {place} itself, and `cd` in the command"
    )]
    Inside { path: PathBuf, place: PathBuf },
}

/// What an image has at a path.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Entry {
    Absent,
    Dir,
    File,
    Link(PathBuf),
    Other,
}

/// What is known of the images, by their ids. An image never changes.
#[derive(Debug, Default)]
pub(crate) struct Layouts(Mutex<HashMap<(String, PathBuf), Entry>>);

impl Layouts {
    /// Checks the container that is to be made from `body`, with the node's directories at `shared`. The first time for an image, it
    /// makes a container of that `name` without mounts, looks into it, and removes it.
    pub(crate) async fn check(
        &self,
        engine: &Engine,
        (name, body): (&str, &ContainerCreateBody),
        (launch, image): (&Launch, &ImageConfig),
        shared: &[PathBuf],
    ) -> Result<(), Error> {
        let mut look = Look { layouts: self, engine, name, body, is_made: false };
        for list in [USERS, GROUPS] {
            let is_plain = match look.at(list.as_ref()).await? {
                Entry::Link(to) => look.at(&to).await? == Entry::File,
                entry => entry != Entry::Other,
            };
            is_plain.then_some(()).ok_or(Error::NoFile(list))?;
        }
        if !shared.is_empty() {
            look.guard(shared, launch, image).await?;
        }
        if look.is_made {
            engine.remove(name).await?;
        }
        Ok(())
    }

    fn known(&self) -> MutexGuard<'_, HashMap<(String, PathBuf), Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn refuse_inside(path: &Path, places: &[PathBuf]) -> Result<(), Error> {
    let place = places.iter().filter(|place| path.starts_with(place)).max();
    place
        .filter(|place| *place != path)
        .map_or(Ok(()), |place| Err(Error::Inside { path: path.into(), place: place.clone() }))
}

/// One look into an image.
struct Look<'a> {
    layouts: &'a Layouts,
    engine: &'a Engine,
    name: &'a str,
    body: &'a ContainerCreateBody,
    is_made: bool,
}

impl Look<'_> {
    /// Refuses paths by which the engine could come into the `shared` directories.
    async fn guard(&mut self, shared: &[PathBuf], launch: &Launch, image: &ImageConfig) -> Result<(), Error> {
        let whole = |path: &String| Path::new("/").join(path);
        let work_dir =
            self.body.working_dir.as_ref().or(image.working_dir.as_ref()).map_or("/".into(), whole);
        let volumes = Vec::from_iter(launch.what.volumes.iter().map(|volume| whole(&volume.path)));
        let of_image = Vec::from_iter(image.volumes.iter().flatten().map(whole));
        // These can have links that the image does not show.
        let mut changing = [shared, &volumes, &OF_KERNEL.map(PathBuf::from)].concat();
        changing.extend(launch.what.run_dir.iter().map(whole));
        for path in changing.iter().chain(&of_image).chain([&work_dir]) {
            self.refuse_links(path).await?;
        }
        if !work_dir.starts_with(&launch.dir) {
            refuse_inside(&work_dir, &changing)?;
            launch
                .what
                .files
                .iter()
                .try_for_each(|file| refuse_inside(&work_dir.join(&file.path), shared))?;
        }
        // The engine makes the places of mounts.
        let mut places =
            volumes.into_iter().chain(of_image).chain(launch.what.container.tmpfs.iter().map(whole));
        places.try_for_each(|place| refuse_inside(&place, shared))
    }

    async fn refuse_links(&mut self, path: &Path) -> Result<(), Error> {
        if path.components().any(|part| part == Component::ParentDir) {
            return Err(Error::Link(path.into()));
        }
        for above in Vec::from_iter(path.ancestors()).into_iter().rev().skip(1) {
            match self.at(above).await? {
                Entry::Dir => {}
                Entry::Link(_) => return Err(Error::Link(above.into())),
                Entry::Absent | Entry::File | Entry::Other => break,
            }
        }
        Ok(())
    }

    async fn at(&mut self, path: &Path) -> Result<Entry, engine::Error> {
        // With a slash at its end, the engine would follow a link.
        let path = &PathBuf::from_iter(path.components());
        let key = (self.body.image.clone().unwrap_or_default(), path.to_owned());
        if let Some(entry) = self.layouts.known().get(&key) {
            return Ok(entry.clone());
        }
        if !std::mem::replace(&mut self.is_made, true) {
            let host_config =
                Some(HostConfig { network_mode: Some("none".to_owned()), ..Default::default() });
            let bare =
                ContainerCreateBody { host_config, working_dir: Some("/".to_owned()), ..self.body.clone() };
            self.engine.create(self.name, bare).await?;
        }
        let entry = match self.engine.stat(self.name, &path.to_string_lossy()).await? {
            None => Entry::Absent,
            Some(stat) if !stat.link.is_empty() => Entry::Link(stat.link.into()),
            Some(stat) if stat.is_dir() => Entry::Dir,
            Some(stat) if stat.mode & NO_FILE == 0 => Entry::File,
            Some(_) => Entry::Other,
        };
        let mut known = self.layouts.known();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(key, entry.clone());
        Ok(entry)
    }
}
