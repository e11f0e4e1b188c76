//! Image garbage collection. It removes only unused images that this agent pulled.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use crate::docker::engine::Engine;

/// An image that was used so recently is never removed, because its task may not have a container yet.
const FRESH: Duration = Duration::from_secs(600);

/// How long images are kept.
#[derive(Debug, Clone)]
pub struct ImageConfig {
    /// Where the agent remembers what it has pulled; `None` if it removes no images.
    pub dir: Option<PathBuf>,
    /// An image goes when no task has used it for so long.
    pub keep: Duration,
    /// The most bytes of all images that were pulled. Those that were not used for the longest time go first.
    pub bytes_max: u64,
}

/// An image as its file describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Image {
    name: String,
    bytes: u64,
    used: SystemTime,
}

impl ImageConfig {
    /// Notes an image that was just pulled.
    pub(crate) fn note(&self, name: &str, bytes: u64) {
        let Some(dir) = &self.dir else { return };
        let noted =
            fs::create_dir_all(dir).and_then(|()| fs::write(dir.join(encoded(name)), bytes.to_string()));
        if let Err(error) = noted {
            tracing::warn!(image = name, %error, "an image will stay, because it cannot be noted that it was pulled");
        }
    }

    /// Notes that an image is used now, if it is one of these.
    pub(crate) fn used(&self, name: &str) {
        let Some(dir) = &self.dir else { return };
        if let Ok(file) = File::options().write(true).open(dir.join(encoded(name))) {
            let _ = file.set_modified(SystemTime::now());
        }
    }

    /// Removes the images that nobody needs. The engine keeps those that a container uses.
    pub(in crate::docker) async fn tidy(&self, engine: &Engine) {
        for image in surplus(self.all(), SystemTime::now(), self) {
            match engine.remove_image(&image).await {
                Ok(()) => tracing::info!(image, "an image that no task needs any more is removed"),
                Err(error) if error.is_absent() => {}
                Err(error) => {
                    tracing::debug!(image, %error, "an image stays");
                    continue;
                }
            }
            let _ = self.dir.as_ref().map(|dir| fs::remove_file(dir.join(encoded(&image))));
        }
    }

    fn all(&self) -> Vec<Image> {
        let read = |entry: io::Result<fs::DirEntry>| {
            let (path, name) = entry.ok().map(|entry| (entry.path(), entry.file_name()))?;
            let bytes = fs::read_to_string(&path).ok()?.trim().parse().ok()?;
            let used = fs::metadata(&path).ok()?.modified().ok()?;
            Some(Image { name: name.to_str()?.replace("%2F", "/"), bytes, used })
        };
        let entries = self.dir.as_ref().and_then(|dir| fs::read_dir(dir).ok());
        entries.into_iter().flatten().filter_map(read).collect()
    }
}

/// The name of a file; names of images have no percent signs.
fn encoded(name: &str) -> String {
    name.replace('/', "%2F")
}

/// The names of the images that may go.
fn surplus(mut images: Vec<Image>, now: SystemTime, config: &ImageConfig) -> Vec<String> {
    images.sort_by_key(|image| image.used);
    let mut bytes: u64 = images.iter().map(|image| image.bytes).sum();
    let mut names = Vec::new();
    for image in images {
        let idle = now.duration_since(image.used).unwrap_or_default();
        if idle < FRESH || (idle < config.keep && bytes <= config.bytes_max) {
            break;
        }
        bytes -= image.bytes;
        names.push(image.name);
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_not_used_for_long_goes_and_then_the_oldest_until_the_rest_fits() {
        let now = SystemTime::now();
        let image = |name: &str, minutes: u64, bytes| Image {
            name: name.to_owned(),
            bytes,
            used: now - Duration::from_secs(minutes * 60),
        };
        let images = vec![image("new", 5, 1_000), image("week", 10_080, 50), image("day", 1_440, 100)];
        let surplus = |keep_minutes: u64, bytes_max| {
            let keep = Duration::from_secs(keep_minutes * 60);
            surplus(images.clone(), now, &ImageConfig { dir: None, keep, bytes_max })
        };
        assert!(surplus(20_000, 10_000).is_empty());
        assert_eq!(surplus(10_000, 10_000), ["week"]);
        assert_eq!(surplus(20_000, 1_100), ["week"]);
        assert_eq!(surplus(20_000, 0), ["week", "day"], "the newest may be about to be used");
    }
}
