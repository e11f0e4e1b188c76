//! Image garbage collection. It removes only unused images that this agent pulled.
//!
//! The agent keeps a JSON file for each name that it has had the Docker engine pull or load. The file's modification
//! time is the image's last use. A periodic collection removes images in least recently used order, until the
//! rest are within both the retention time and the size limit. The same files record which tenants may run an
//! image.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use berth_shim::fault;
use serde::{Deserialize, Serialize};

use crate::cleanup;
use crate::docker::engine::Engine;

/// Images used more recently than this are never removed, because the task that needs the image may not have
/// created its container yet.
const MIN_IDLE: Duration = Duration::from_secs(600);
/// The subdirectory with an empty file for each name that last stood for a local build.
const LOCAL_DIR: &str = "local";
/// The extension of the directory beside the records that has, for each tenant, a file per name that it has begun to pull.
const BEGUN: &str = "begun";

/// Image retention settings.
#[derive(Debug, Clone)]
pub struct ImageConfig {
    /// Directory that tracks pulled images. `None` disables garbage collection.
    pub dir: Option<PathBuf>,
    /// An image is removed after it has been unused for this long.
    pub retention: Duration,
    /// Maximum total size of pulled images. The least recently used are removed first.
    pub bytes_max: u64,
}

/// The contents of an image's tracking file.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::docker) struct PulledImage {
    #[serde(rename = "id")]
    pub(in crate::docker) id: String,
    #[serde(rename = "digest")]
    pub(super) digest: String,
    #[serde(rename = "bytes")]
    pub(super) bytes: u64,
    /// True if the image was pulled without credentials, from a registry that all tenants may use. An erasure
    /// may then leave it to an operator who uses it.
    #[serde(rename = "is_public")]
    pub(in crate::docker) is_public: bool,
    /// The tenants that have pulled the image, each by its name and ID.
    #[serde(rename = "tenants")]
    pub(in crate::docker) tenants: BTreeSet<String>,
    /// False if the name was on the node before the agent first pulled it.
    #[serde(rename = "is_removable")]
    pub(in crate::docker) is_removable: bool,
}

/// A candidate for removal.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Image {
    name: String,
    bytes: u64,
    last_used: SystemTime,
}

impl ImageConfig {
    /// Starts tracking an image that was just pulled.
    pub(super) fn record_pull(&self, name: &str, image: &PulledImage) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        cleanup::remove_file(&dir.join(LOCAL_DIR).join(encoded(name)));
        self.write_record(name, image)
    }

    /// Notes that a tenant is about to pull a name, so that an erasure finds the image even if the agent crashes before it
    /// can record that. `had_image` says whether the engine has the name now. Returns whether it had that before the
    /// tenant's first pull that has not been recorded.
    pub(super) fn begin_pull(&self, tenant: &str, name: &str, had_image: bool) -> io::Result<bool> {
        let Some(dir) = self.begun_dir(tenant) else { return Ok(had_image) };
        let marker = dir.join(encoded(name));
        if !had_image {
            // Without the directory of records, an erasure would not ask the engine.
            self.dir.iter().chain([&dir]).try_for_each(|dir| berth_durable::create_private_dir(dir))?;
            berth_durable::write_private_file(&marker, &[])?;
        }
        Ok(!berth_durable::exists(marker)?)
    }

    /// Undoes [`ImageConfig::begin_pull`], once the image is recorded or the engine does not have it.
    pub(super) fn end_pull(&self, tenant: &str, name: &str) -> io::Result<()> {
        let Some(dir) = self.begun_dir(tenant) else { return Ok(()) };
        berth_durable::if_exists(berth_durable::remove_file(&dir.join(encoded(name)))).map(drop)
    }

    /// Returns the names whose pulls a tenant has begun, and which have not been recorded.
    pub(in crate::docker) fn begun_pulls(&self, tenant: &str) -> io::Result<Vec<String>> {
        let Some(dir) = self.begun_dir(tenant) else { return Ok(Vec::new()) };
        let entries = berth_durable::if_exists(fs::read_dir(dir))?.into_iter().flatten();
        entries.map(|entry| Ok(decoded(&entry?))).collect()
    }

    pub(in crate::docker) fn forget_begun_pulls(&self, tenant: &str) -> io::Result<()> {
        let Some(dir) = self.begun_dir(tenant) else { return Ok(()) };
        berth_durable::if_exists(fs::remove_dir_all(dir)).map(drop)
    }

    fn begun_dir(&self, tenant: &str) -> Option<PathBuf> {
        Some(self.dir.as_ref()?.with_extension(BEGUN).join(tenant))
    }

    pub(in crate::docker) fn write_record(&self, name: &str, image: &PulledImage) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        fs::create_dir_all(dir)?;
        berth_durable::write_private_file(&dir.join(encoded(name)), &serde_json::to_vec(image)?)
    }

    pub(in crate::docker) fn remove_record(&self, name: &str) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        berth_durable::remove_file(&dir.join(encoded(name)))
    }

    /// Returns the records of all pulls, with the names of their images.
    pub(in crate::docker) fn records(&self) -> io::Result<Vec<(String, PulledImage)>> {
        let Some(dir) = &self.dir else { return Ok(Vec::new()) };
        let mut records = Vec::new();
        for entry in fs::read_dir(dir)? {
            let name = decoded(&entry?);
            if let Some(pulled) = self.pulled(&name)? {
                records.push((name, pulled));
            }
        }
        Ok(records)
    }

    /// Remembers that a name stands for a local build, for when the agent starts before the engine.
    pub(super) fn record_local(&self, name: &str) {
        let Some(dir) = self.dir.as_ref().map(|dir| dir.join(LOCAL_DIR)) else { return };
        if let Err(error) = fs::create_dir_all(&dir).and_then(|()| File::create(dir.join(encoded(name)))) {
            tracing::warn!(image = name, %error, "cannot record that the image is local");
        }
    }

    pub(in crate::docker) fn was_local(&self, name: &str) -> bool {
        // In doubt, the engine is asked, because the registry may have another image of this name.
        let marker = self.dir.as_ref().map(|dir| dir.join(LOCAL_DIR).join(encoded(name)));
        marker.is_some_and(|marker| !matches!(fault::if_available(marker.metadata()), Ok(None)))
    }

    /// Returns the record of the last pull of `name`, if the image is tracked.
    pub(in crate::docker) fn pulled(&self, name: &str) -> io::Result<Option<PulledImage>> {
        let Some(dir) = &self.dir else { return Ok(None) };
        let path = dir.join(encoded(name));
        let record = fault::if_available(fault::retry_briefly(|| fs::read(&path)))?;
        match record.map(|record| serde_json::from_slice(&record)).transpose() {
            Ok(pulled) => Ok(pulled),
            // Only a torn record counts as missing.
            Err(error) if !error.is_data() => Ok(None),
            Err(error) => Err(io::Error::other(format!("cannot read {}: {error}", path.display()))),
        }
    }

    /// Updates the time at which an image was last used, if the image is tracked.
    pub(crate) fn touch(&self, name: &str) {
        let Some(dir) = &self.dir else { return };
        if let Ok(file) = File::options().write(true).open(dir.join(encoded(name))) {
            let _ = file.set_modified(SystemTime::now());
        }
    }

    /// Removes expired and excess images. The engine does not remove an image that a container uses.
    pub(in crate::docker) async fn collect_garbage(&self, engine: &Engine) {
        for image in select_evictions(self.tracked_images(), SystemTime::now(), self) {
            match engine.remove_image(&image).await {
                Ok(()) => tracing::info!(image, "removed unused image"),
                Err(error) if error.is_not_found() => {}
                Err(error) => {
                    tracing::debug!(image, %error, "cannot remove image");
                    continue;
                }
            }
            if let Err(error) = self.remove_record(&image) {
                tracing::warn!(image, %error, "cannot delete the record of a removed image");
            }
        }
    }

    fn tracked_images(&self) -> Vec<Image> {
        let read = |(name, pulled): (String, PulledImage)| {
            let path = self.dir.as_ref()?.join(encoded(&name));
            let last_used = fs::metadata(&path).ok()?.modified().ok()?;
            pulled.is_removable.then_some(Image { bytes: pulled.bytes, name, last_used })
        };

        let records = self.records().unwrap_or_else(|error| {
            // The directory does not exist before the first pull.
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot list the pulled images");
            }
            Vec::new()
        });
        records.into_iter().filter_map(read).collect()
    }
}

/// Encodes an image name as a file name. Image names cannot contain `+`.
fn encoded(name: &str) -> String {
    name.replace('/', "+")
}

fn decoded(entry: &fs::DirEntry) -> String {
    entry.file_name().to_string_lossy().replace('+', "/")
}

/// Selects the images to remove.
fn select_evictions(mut images: Vec<Image>, now: SystemTime, config: &ImageConfig) -> Vec<String> {
    images.sort_by_key(|image| image.last_used);
    let mut bytes = images.iter().map(|image| image.bytes).fold(0, u64::saturating_add);
    let mut names = Vec::new();
    for image in images {
        let idle = now.duration_since(image.last_used).unwrap_or_default();
        let may_stay = idle < config.retention && bytes <= config.bytes_max;
        if idle < MIN_IDLE || may_stay {
            // The remaining images were used even more recently.
            break;
        }

        bytes = bytes.saturating_sub(image.bytes);
        names.push(image.name);
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_expired_then_least_recently_used() {
        let now = SystemTime::now();
        let image = |name: &str, minutes: u64, bytes| Image {
            name: name.to_owned(),
            bytes,
            last_used: now - Duration::from_secs(minutes * 60),
        };
        let images = vec![image("new", 5, 1_000), image("week", 10_080, 50), image("day", 1_440, 100)];
        let select_evictions = |keep_minutes: u64, bytes_max| {
            let retention = Duration::from_secs(keep_minutes * 60);
            select_evictions(images.clone(), now, &ImageConfig { dir: None, retention, bytes_max })
        };
        assert!(select_evictions(20_000, 10_000).is_empty());
        assert_eq!(select_evictions(10_000, 10_000), ["week"]);
        assert_eq!(select_evictions(20_000, 1_100), ["week"]);
        assert_eq!(select_evictions(20_000, 0), ["week", "day"], "the newest image may be about to be used");
    }
}
