//! Finds the images of tasks, and pulls those that the engine does not have.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use berth_shim::progress::{PROGRESS_FILE, Said, Tracker};
use bollard::auth::DockerCredentials;
use bollard::models::ImageInspect;
use serde::Deserialize;
use tokio::sync::Mutex as Turn;
use tokio::time::{Instant, sleep};

use super::engine::{self, Engine, PullProgress};
use gc::ImageConfig;

pub(super) mod gc;

/// How often a pull is tried when the registry or the network fails.
const TRIES: u32 = 3;
/// The pause before the second try. It doubles each time.
const PAUSE: Duration = Duration::from_secs(2);
/// How often the log tells how far a pull is.
const TELL_EVERY: Duration = Duration::from_secs(10);
/// The name under which files of credentials know Docker's own registry.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

/// Why there is no image, in words for the user.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{0}")]
    Engine(#[from] engine::Error),
    #[error("the image `{image}` is not on this node and cannot be pulled: {cause}")]
    NotPulled { image: String, cause: String },
}

/// The pulls that are under way.
#[derive(Debug, Default)]
pub(super) struct Images {
    /// Attempts that want the same image wait for one pull.
    turns: Mutex<HashMap<String, Arc<Turn<()>>>>,
}

impl Images {
    /// Returns the image with this name, and pulls it first if the engine does not have it. `logins` is a file in the
    /// form of Docker's `config.json`. In the attempt's directory `dir` it is said how far a pull is.
    pub(super) async fn find(
        &self,
        engine: &Engine,
        name: &str,
        (logins, keep): (Option<&Path>, &ImageConfig),
        dir: &Path,
    ) -> Result<ImageInspect, Error> {
        if let Some(found) = engine.image(name).await? {
            keep.used(name);
            return Ok(found);
        }
        let turn = self.turn(name);
        let _turn = turn.lock().await;
        // Another attempt may have pulled it meanwhile.
        if let Some(found) = engine.image(name).await? {
            return Ok(found);
        }
        let pulled = self.pull(engine, name, logins, dir).await;
        // What comes next is said by the task itself.
        let _ = std::fs::remove_file(dir.join(PROGRESS_FILE));
        pulled?;
        self.turns.lock().unwrap_or_else(PoisonError::into_inner).remove(name);
        let gone = || Error::NotPulled { image: name.to_owned(), cause: "it was removed at once".to_owned() };
        let found = engine.image(name).await?.ok_or_else(gone)?;
        keep.note(name, found.size.and_then(|size| u64::try_from(size).ok()).unwrap_or(0));
        Ok(found)
    }

    fn turn(&self, name: &str) -> Arc<Turn<()>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(turns.entry(name.to_owned()).or_default())
    }

    async fn pull(
        &self,
        engine: &Engine,
        name: &str,
        logins: Option<&Path>,
        dir: &Path,
    ) -> Result<(), Error> {
        let mut tracker = Tracker::default();
        let failed = |cause: String| Error::NotPulled { image: name.to_owned(), cause };
        let login = match logins {
            Some(file) => login(file, name).map_err(failed)?,
            None => None,
        };
        tracing::info!(image = name, "an image is pulled");
        let (began, mut told) = (Instant::now(), Instant::now());
        for attempt in 1.. {
            let tell = |progress: &PullProgress| {
                let bytes = |count: i64| u64::try_from(count).unwrap_or(0);
                let note = format!("pulling {name}");
                tracker.take(Said::of_bytes(bytes(progress.bytes), bytes(progress.total), note));
                tracker.save(dir, false);
                if told.elapsed() >= TELL_EVERY {
                    told = Instant::now();
                    let (bytes, of) = (progress.bytes, progress.total);
                    tracing::info!(image = name, bytes, of, "an image is still being pulled");
                }
            };
            match engine.pull(name, login.clone(), tell).await {
                Ok(()) => break,
                Err(error) => {
                    if let Some(advice) = about_login(&error, name, login.is_some()) {
                        return Err(failed(advice));
                    }
                    if error.is_final() || attempt == TRIES {
                        return Err(failed(error.to_string()));
                    }
                    tracing::warn!(image = name, %error, "an image could not be pulled; it is tried again");
                    sleep(PAUSE * 2u32.pow(attempt - 1)).await;
                }
            }
        }
        tracing::info!(image = name, seconds = began.elapsed().as_secs(), "an image was pulled");
        Ok(())
    }
}

/// The part of Docker's `config.json` that holds the logins.
#[derive(Debug, Deserialize)]
struct Logins {
    #[serde(default)]
    auths: HashMap<String, Login>,
}

#[derive(Debug, Clone, Deserialize)]
struct Login {
    /// `user:password` in base 64.
    auth: Option<String>,
    identitytoken: Option<String>,
}

/// Finds the login for the registry of an image. The error is a text for people.
fn login(file: &Path, image: &str) -> Result<Option<DockerCredentials>, String> {
    let shown = file.display();
    let text = match std::fs::read_to_string(file) {
        // Public images need none.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| format!("cannot read the logins in {shown}: {error}"))?,
    };
    // The error would show a part of the file.
    let logins: Logins = serde_json::from_str(&text).map_err(|error| {
        format!("{shown} is not a file of logins (line {}); `docker login` writes such files", error.line())
    })?;
    let registry = registry_of(image);
    // An entry without either leaves the password to a helper program.
    let has_secret = |login: &&Login| login.auth.is_some() || login.identitytoken.is_some();
    let Some(login) = logins.auths.get(registry).filter(has_secret) else { return Ok(None) };
    // The engine takes the two words apart, and ignores them in the form of the file.
    let words =
        login.auth.as_ref().and_then(|auth| String::from_utf8(BASE64_STANDARD.decode(auth).ok()?).ok());
    let (username, password) = words.as_ref().and_then(|words| words.split_once(':')).unzip();
    Ok(Some(DockerCredentials {
        username: username.map(str::to_owned),
        password: password.map(str::to_owned),
        identitytoken: login.identitytoken.clone(),
        serveraddress: Some(registry.to_owned()),
        ..DockerCredentials::default()
    }))
}

/// Says what to do if the registry wants a login; `None` if the pull has failed for another reason.
fn about_login(error: &engine::Error, image: &str, has_login: bool) -> Option<String> {
    let text = error.to_string();
    let is_denied = ["unauthorized", "no basic auth credentials"].iter().any(|words| text.contains(words));
    let state = if has_login {
        "a login for it that was refused"
    } else {
        "no login for it: is that file there, and is the password in it and not with a helper program?"
    };
    is_denied.then(|| {
        format!(
            "{text}; the registry is {}, and the agent's `registry_logins` have {state}",
            registry_of(image)
        )
    })
}

/// The registry that an image's name begins with, as files of logins name it.
fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some((first, _)) if first.contains(['.', ':']) || first == "localhost" => first,
        Some(_) | None => DOCKER_HUB,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_login_is_that_of_the_images_registry() {
        for (image, registry) in [
            ("nginx", DOCKER_HUB),
            ("nginx:1.27", DOCKER_HUB),
            ("library/nginx", DOCKER_HUB),
            ("localhost/nginx", "localhost"),
            ("127.0.0.1:5000/a/b:1", "127.0.0.1:5000"),
            ("registry.acme.com/a@sha256:00", "registry.acme.com"),
        ] {
            assert_eq!(registry_of(image), registry, "{image}");
        }
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("config.json");
        std::fs::write(&file, r#"{"auths": {"registry.acme.com": {"auth": "YTpi"}}, "credsStore": "x"}"#)
            .unwrap();
        let found = login(&file, "registry.acme.com/app:1").unwrap().unwrap();
        assert_eq!((found.username.as_deref(), found.password.as_deref()), (Some("a"), Some("b")));
        assert!(login(&file, "nginx").unwrap().is_none());
        std::fs::write(&file, r#"{"auths": {"a": {"auth": 17}}}"#).unwrap();
        let error = login(&file, "nginx").unwrap_err();
        assert!(error.contains("docker login") && !error.contains("17"), "{error}");
    }
}
