//! Builds images with `tar`, and pushes them to Debian's `docker-registry` with `curl`.
//!
//! The formats are those of the OCI Image Format and Distribution specifications, version 1.0.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};

use anyhow::Result;
use berth_types::blob::Digest;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{docker, stdout};
use crate::harness::daemon::Daemon;
use crate::harness::ports;
use crate::harness::waiting::eventually;

/// All images are tags of one repository, so that they can share layers.
const REPOSITORY: &str = "test";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// Precedes the script of each layer. `copy_program FILE PATH` adds one of the host's programs with its libraries.
pub(in crate::docker) const PRELUDE: &str = r#"
umask 022
PATH=$PATH:/usr/sbin:/sbin
copy_program() {
    install -D "$1" ".$2"
    for library in $(ldd "$1" | grep -o '/[^ ]*'); do
        # Only the host's loader is configured to search other directories.
        case $library in
            /lib* | /usr/lib*) install -D "$library" ".$library" ;;
            *) install -D -t usr/lib "$library" ;;
        esac
    done
}
"#;

/// The contents of an image.
pub(super) struct Image {
    /// Shell scripts, each of which fills an empty directory with one layer.
    pub(super) layers: Vec<&'static str>,
    /// The execution parameters, such as `Cmd` and `User`.
    pub(super) config: Value,
}

#[derive(Clone)]
struct Layer {
    script: &'static str,
    descriptor: Value,
    /// The digest of the uncompressed archive.
    diff_id: String,
}

pub(in crate::docker) struct Registry {
    pub(super) address: SocketAddr,
    pub(super) daemon: Daemon,
    dir: TempDir,
    layers: Vec<Layer>,
}

impl Registry {
    pub(super) async fn start() -> Result<Registry> {
        let dir = tempfile::tempdir()?;
        let address = ports::free();
        let daemon = serve(&dir, address, &json!({})).await?;
        Ok(Registry { address, daemon, dir, layers: Vec::new() })
    }

    /// Restarts the registry so that it serves only the user `ann`, whose password is `secret`.
    pub(super) async fn require_login(&mut self) -> Result<()> {
        fs::write(
            self.dir.path().join("users"),
            "ann:$2b$04$iRYdDR2UshtKI53URvpJSekE4H3c.qq56swR4TQ8AsIRg0PcWV6Hy\n",
        )?;
        self.daemon.kill()?;
        self.daemon =
            serve(&self.dir, self.address, &json!({ "htpasswd": { "realm": "test", "path": "users" } }))
                .await?;
        Ok(())
    }

    /// Returns the full name of a tag.
    pub(in crate::docker) fn name(&self, tag: &str) -> String {
        format!("{}/{REPOSITORY}:{tag}", self.address)
    }

    /// Pushes an image for this host's platform, and returns its full name.
    pub(super) fn push(&mut self, tag: &str, image: &Image) -> Result<String> {
        self.push_for(ARCHITECTURE, tag, image)?;
        Ok(self.name(tag))
    }

    /// Pushes an index that lists `image` between images for other platforms, and returns its digest.
    pub(super) fn push_index(&mut self, tag: &str, image: &Image) -> Result<String> {
        let foreign = Image { layers: vec!["touch foreign"], config: json!({ "Cmd": ["/foreign"] }) };
        let manifests = [
            self.push_for("s390x", "part", &foreign)?,
            self.push_for(ARCHITECTURE, "part", image)?,
            // BuildKit lists its attestations like this.
            self.push_for("unknown", "part", &foreign)?,
        ];

        let index =
            json!({ "schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests }).to_string();
        self.put(&self.url(&format!("manifests/{tag}")), INDEX_TYPE, index.as_bytes())?;
        Ok(digest(index.as_bytes()))
    }

    /// Pushes an image, and returns its entry for an index.
    fn push_for(&mut self, architecture: &str, tag: &str, image: &Image) -> Result<Value> {
        let layers = image.layers.iter().map(|script| self.push_layer(script)).collect::<Result<Vec<_>>>()?;
        let config = json!({
            "architecture": architecture,
            "os": "linux",
            // Concurrent tests share an engine, so their images must have different IDs.
            "author": self.address.to_string(),
            "config": image.config,
            "rootfs": { "type": "layers", "diff_ids": Vec::from_iter(layers.iter().map(|layer| &layer.diff_id)) },
        });
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": self.push_blob(CONFIG_TYPE, config.to_string().as_bytes())?,
            "layers": Vec::from_iter(layers.iter().map(|layer| &layer.descriptor)),
        });

        let bytes = manifest.to_string().into_bytes();
        self.put(&self.url(&format!("manifests/{tag}")), MANIFEST_TYPE, &bytes)?;
        let mut entry = descriptor(MANIFEST_TYPE, &bytes);
        entry["platform"] = json!({ "architecture": architecture, "os": "linux" });
        Ok(entry)
    }

    fn push_layer(&mut self, script: &'static str) -> Result<Layer> {
        if let Some(layer) = self.layers.iter().find(|layer| layer.script == script) {
            return Ok(layer.clone());
        }

        let root = tempfile::tempdir_in(&self.dir)?;
        let pack =
            "tar --xattrs --numeric-owner --sort=name -cf ../layer.tar $(ls -A); gzip -1kf ../layer.tar";
        stdout(
            Command::new("sh").args(["-ec", &format!("{PRELUDE}({script}\n)\n{pack}")]).current_dir(&root),
        )?;

        let diff_id = digest(&fs::read(self.dir.path().join("layer.tar"))?);
        let descriptor = self.push_blob(LAYER_TYPE, &fs::read(self.dir.path().join("layer.tar.gz"))?)?;
        let layer = Layer { script, descriptor, diff_id };
        self.layers.push(layer.clone());
        Ok(layer)
    }

    /// Uploads a blob, and returns its descriptor.
    fn push_blob(&self, media_type: &str, bytes: &[u8]) -> Result<Value> {
        let location =
            stdout(curl("POST", &self.url("blobs/uploads/")).args(["--write-out", "%header{location}"]))?;
        self.put(&format!("{location}&digest={}", digest(bytes)), "application/octet-stream", bytes)?;
        Ok(descriptor(media_type, bytes))
    }

    fn put(&self, url: &str, media_type: &str, bytes: &[u8]) -> Result<()> {
        fs::write(self.dir.path().join("body"), bytes)?;
        let header = format!("Content-Type: {media_type}");
        stdout(
            curl("PUT", url).args(["--header", &header, "--data-binary", "@body"]).current_dir(&self.dir),
        )?;
        Ok(())
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}/v2/{REPOSITORY}/{path}", self.address)
    }
}

impl Drop for Registry {
    /// Removes the images that the engine has pulled or loaded.
    fn drop(&mut self) {
        let repository = format!("{}/{REPOSITORY}", self.address);
        let pulled = docker(&["images", "--quiet", &repository]).unwrap_or_default();

        // The comment of a loaded image names its source.
        let loaded = docker(&["images", "--quiet", "berth.invalid/loaded"]).unwrap_or_default();
        let is_own = |id: &&str| {
            docker(&["inspect", "--format={{.Comment}}", id])
                .is_ok_and(|source| source.starts_with(&repository))
        };
        let ids = pulled.lines().chain(loaded.lines().filter(is_own));
        let _ = Command::new("docker").args(["rmi", "--force"]).args(ids).output();
    }
}

async fn serve(dir: &TempDir, address: SocketAddr, auth: &Value) -> Result<Daemon> {
    let config = json!({
        "version": "0.1",
        "storage": { "filesystem": { "rootdirectory": dir.path().join("data") } },
        "auth": auth,
        "http": { "addr": address.to_string() },
    });
    fs::write(dir.path().join("config.json"), config.to_string())?;

    let mut command = Command::new("docker-registry");
    command.args(["serve", "config.json"]).current_dir(dir).stdout(Stdio::null());
    let daemon = Daemon::start("registry", &mut command, &dir.path().join("log"))?;
    eventually("the registry", || Ok(TcpStream::connect(address).is_ok())).await?;
    Ok(daemon)
}

fn curl(method: &str, url: &str) -> Command {
    let mut command = Command::new("curl");
    command.args(["--silent", "--fail-with-body", "--noproxy", "*", "--request", method, url]);
    command
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", Digest::of(bytes))
}

fn descriptor(media_type: &str, bytes: &[u8]) -> Value {
    json!({ "mediaType": media_type, "digest": digest(bytes), "size": bytes.len() })
}
