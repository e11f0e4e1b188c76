//! Image references, in the grammar of the `distribution/reference` project that engines use.
//!
//! The engine sees only the canonical form, `registry/repository:tag` or `registry/repository@digest`. That
//! form has one interpretation, needs no escaping in a URL or file name, and is never an image ID.
//!
//! An engine is a container runtime such as Docker. Parsing applies its defaults, so `postgres` becomes
//! `docker.io/library/postgres:latest`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::job_spec::TaskFile;

const DOCKER_HUB: &str = "docker.io";
/// The namespace of Docker Hub's official images.
const LIBRARY: &str = "library/";
/// Maximum length of a canonical reference in bytes, which is also the maximum length of a file name.
pub const REFERENCE_BYTES_MAX: usize = 255;
const TAG_BYTES_MAX: usize = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("it is longer than {REFERENCE_BYTES_MAX} bytes")]
    TooLong,
    #[error("it is an image ID")]
    Id,
    #[error("the registry is not a host name or a standard IP address, with an optional port")]
    Registry,
    #[error("the repository must consist of lowercase letters and digits, separated by `/`, `.`, `_` or `-`")]
    Repository,
    #[error("the tag must consist of up to {TAG_BYTES_MAX} letters, digits, `_`, `.` and `-`")]
    Tag,
    #[error("the digest must be `sha256:` followed by 64 hexadecimal digits")]
    Digest,
}

/// The host and port of a registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Registry {
    pub host: Host,
    pub port: Option<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Host {
    Address(IpAddr),
    Name(String),
}

impl Registry {
    fn docker_hub() -> Registry {
        Registry { host: Host::Name(DOCKER_HUB.to_owned()), port: None }
    }

    pub fn is_docker_hub(&self) -> bool {
        *self == Registry::docker_hub()
    }
}

impl FromStr for Registry {
    type Err = Error;

    fn from_str(text: &str) -> Result<Registry, Error> {
        let text = text.to_ascii_lowercase();
        if text == "index.docker.io" {
            return Ok(Registry::docker_hub());
        }

        // The last colon of a bracketed IPv6 address does not start a port.
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !text.ends_with(']') => {
                (host, Some(port.parse().map_err(|_| Error::Registry)?))
            }
            _ => (text.as_str(), None),
        };
        Ok(Registry { host: parse_host(host).ok_or(Error::Registry)?, port })
    }
}

/// Parses a host name, an IPv4 address, or an IPv6 address in brackets.
///
/// A host whose last label is numeric must be a standard IPv4 address. That rejects spellings such as
/// `0x7f.1` and `2130706433`, which only some resolvers treat as addresses.
fn parse_host(text: &str) -> Option<Host> {
    if let Some(address) = text.strip_prefix('[') {
        return address.strip_suffix(']')?.parse().ok().map(IpAddr::V6).map(Host::Address);
    }

    let last = text.rsplit('.').next()?;
    if last.starts_with("0x") || last.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.parse::<Ipv4Addr>().ok().map(IpAddr::V4).map(Host::Address);
    }

    let is_label = |label: &str| is_joined_by(label, |separator| separator.bytes().all(|byte| byte == b'-'));
    text.split('.').all(is_label).then(|| Host::Name(text.to_owned()))
}

impl fmt::Display for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Address(IpAddr::V6(address)) => write!(f, "[{address}]")?,
            Host::Address(IpAddr::V4(address)) => write!(f, "{address}")?,
            Host::Name(name) => f.write_str(name)?,
        }
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

impl TryFrom<String> for Registry {
    type Error = Error;

    fn try_from(text: String) -> Result<Registry, Error> {
        text.parse()
    }
}

impl From<Registry> for String {
    fn from(registry: Registry) -> String {
        registry.to_string()
    }
}

/// A validated image name. It is displayed in canonical form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    pub registry: Registry,
    repository: String,
    /// `:` and a tag, or `@` and a digest.
    version: String,
}

impl Reference {
    /// Returns the path within the registry, such as `library/postgres`.
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// Returns the tag or the digest.
    pub fn version(&self) -> &str {
        &self.version[1..]
    }

    /// Returns the name of the image with this digest in the same repository.
    ///
    /// # Errors
    /// Returns an error if the digest is invalid, or makes the name too long.
    pub fn with_digest(&self, digest: &str) -> Result<Reference, Error> {
        format!("{}/{}@{digest}", self.registry, self.repository).parse()
    }

    /// Returns the ways in which an operator might write this image, with and without its version.
    pub fn spellings(&self) -> Vec<String> {
        let mut names = vec![format!("{}/{}", self.registry, self.repository)];
        if self.registry.is_docker_hub() {
            names.push(self.repository.strip_prefix(LIBRARY).unwrap_or(&self.repository).to_owned());
        }
        names.into_iter().flat_map(|name| [format!("{name}{}", self.version), name]).collect()
    }
}

impl FromStr for Reference {
    type Err = Error;

    fn from_str(text: &str) -> Result<Reference, Error> {
        if text.len() > REFERENCE_BYTES_MAX {
            return Err(Error::TooLong);
        }
        if text.starts_with("sha256:") || TaskFile::is_sha256(text) {
            return Err(Error::Id);
        }

        let (name, version) = split_version(text)?;
        let is_registry = |first: &str| first.contains(['.', ':']) || first == "localhost";
        let (registry, path) = match name.split_once('/') {
            Some((first, path)) if is_registry(first) => (first.parse()?, path),
            _ => (Registry::docker_hub(), name),
        };

        let is_separator =
            |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|byte| byte == b'-');
        if !path.split('/').all(|part| is_joined_by(part, is_separator)) {
            return Err(Error::Repository);
        }

        let namespace = if registry.is_docker_hub() && !path.contains('/') { LIBRARY } else { "" };
        let reference = Reference { registry, repository: format!("{namespace}{path}"), version };
        if reference.to_string().len() > REFERENCE_BYTES_MAX { Err(Error::TooLong) } else { Ok(reference) }
    }
}

/// Splits off the tag and the digest. As in the engine, a digest overrides a tag.
fn split_version(text: &str) -> Result<(&str, String), Error> {
    let (text, digest) = match text.split_once('@') {
        Some((text, digest)) => (text, Some(digest)),
        None => (text, None),
    };

    // A colon that comes before a slash starts the registry's port, not a tag.
    let (name, tag) = match text.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, tag),
        _ => (text, "latest"),
    };

    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if tag.len() > TAG_BYTES_MAX
        || !tag.starts_with(is_word)
        || !tag.chars().all(|c| is_word(c) || c == '.' || c == '-')
    {
        return Err(Error::Tag);
    }

    match digest {
        None => Ok((name, format!(":{tag}"))),
        Some(digest) if digest.strip_prefix("sha256:").is_some_and(TaskFile::is_sha256) => {
            Ok((name, format!("@{digest}")))
        }
        Some(_) => Err(Error::Digest),
    }
}

/// Returns `true` if `text` consists of runs of lowercase letters and digits with separators between them.
fn is_joined_by(text: &str, is_separator: impl Fn(&str) -> bool) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.starts_with(is_plain)
        && text.ends_with(is_plain)
        && text.split(is_plain).filter(|between| !between.is_empty()).all(is_separator)
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}{}", self.registry, self.repository, self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_form_is_explicit_and_stable() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        for (text, canonical) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("b9", "docker.io/library/b9:latest"),
            ("index.docker.io/nginx:1.27", "docker.io/library/nginx:1.27"),
            ("acme/my__app-x.y:V_1", "docker.io/acme/my__app-x.y:V_1"),
            ("localhost/a", "localhost/a:latest"),
            ("Registry.Example:05000/a/b:1", "registry.example:5000/a/b:1"),
            ("[0:0::1]:5000/a", "[::1]:5000/a:latest"),
            (&*format!("10.0.0.1/a:1@{digest}"), &*format!("10.0.0.1/a@{digest}")),
        ] {
            let reference: Reference = text.parse().unwrap();
            assert_eq!(reference.to_string(), canonical);
            assert_eq!(canonical.parse(), Ok(reference));
        }
    }

    #[test]
    fn rejects_ids_url_syntax_and_unusual_addresses() {
        let id = "b9".repeat(32);
        let long = "z".repeat(250);
        for (error, texts) in [
            (Error::Id, vec!["sha256:b9", id.as_str()]),
            (
                Error::Repository,
                vec!["", "a/../../containers/x", "a?x=1", "a#", "a%2Fb", "a b", "Nginx", "a//b", "/a", "é"],
            ),
            (
                Error::Registry,
                vec!["../containers/x", "0x7f.1/a", "2130706433:80/a", "127.1/a", "0177.0.0.1/a", "0:80/a"],
            ),
            (
                Error::Registry,
                vec!["0x7f000001:80/a", "localhost./a", "[::1%lo]/a", "a.b:65536/a", "http://a.b/c"],
            ),
            (Error::Tag, vec!["a:", "a:-1", "a:1?x", "a:1\n"]),
            (Error::Digest, vec!["a@sha256:b9", "a@b.c/d"]),
            (Error::TooLong, vec![long.as_str()]),
        ] {
            for text in texts {
                assert_eq!(text.parse::<Reference>(), Err(error), "{text}");
            }
        }
    }
}
