//! `Host` and `Origin` checks that block cross-origin requests and DNS rebinding. Any website can make a
//! browser send requests to this listener, including under the site's own host name.
//!
//! In DNS rebinding, an attacker points their own host name at this listener's address. The browser then
//! treats the requests as same-origin, but `Host` has the attacker's name, so only known hosts are accepted.
//! An ordinary cross-origin request has the right `Host` and a foreign `Origin`. A request without `Origin`,
//! such as one from `curl`, needs only a known host.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, Uri};

use crate::error::ApiError;

/// A web origin: scheme, host and port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) secure: bool,
    /// The host name, followed by the port unless that is the scheme's default.
    pub(crate) host: String,
}

impl Origin {
    fn new(secure: bool, host: &str) -> Origin {
        let host = host.strip_suffix(if secure { ":443" } else { ":80" }).unwrap_or(host);
        Origin { secure, host: host.to_ascii_lowercase() }
    }

    /// Parses an origin such as `https://berth.example.org`. Returns `None` if the URL has a path, query,
    /// fragment or user info.
    pub(crate) fn parse(url: &str) -> Option<Origin> {
        let uri: Uri = url.parse().ok()?;
        let scheme = uri.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))?;
        let is_bare = uri.path() == "/" && !url.contains(['?', '#', '@']);
        is_bare.then_some(Origin::new(scheme == "https", uri.authority()?.as_str()))
    }

    /// Returns true if a browser's requests to this origin are encrypted, or stay on its host.
    pub(crate) fn is_trustworthy(&self) -> bool {
        let Ok(authority) = self.host.parse::<Authority>() else { return false };
        let host = authority.host().trim_matches(['[', ']']);
        self.secure || host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    }

    /// Returns the session cookie's name. It includes the port because cookies are shared by all ports of a
    /// host.
    pub(crate) fn cookie_name(&self) -> String {
        let port = self.host.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());

        // Browsers accept a `__Host-` cookie only over HTTPS and without a `Domain`, so no sibling domain can
        // set it.
        let prefix = if self.secure { "__Host-" } else { "" };
        format!("{prefix}berth{}", port.map(|port| format!("-{port}")).unwrap_or_default())
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.secure { "https" } else { "http" }, self.host)
    }
}

/// The origins that a listener accepts. Never empty.
#[derive(Debug)]
pub(crate) struct Origins(Vec<Origin>);

impl Origins {
    pub(crate) fn new(public: Option<Origin>, address: SocketAddr, secure: bool) -> Origins {
        let localhost = address.ip().is_loopback().then(|| format!("localhost:{}", address.port()));
        let own = [address.to_string()].into_iter().chain(localhost).map(|host| Origin::new(secure, &host));
        Origins(public.into_iter().chain(own).collect())
    }

    /// Returns the origin that is advertised to users.
    pub(crate) fn primary(&self) -> &Origin {
        &self.0[0]
    }

    /// Returns the origin that a request was sent to. Rejects unknown hosts and cross-origin requests.
    pub(crate) fn check(&self, headers: &HeaderMap) -> Result<&Origin, ApiError> {
        let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let Some(origin) = self.0.iter().find(|own| **own == Origin::new(own.secure, host)) else {
            let message = "unknown host or port; use the web UI address that Berth printed, or start the server with \
            --ui-url set to the address you are using";
            return Err(ApiError::new(StatusCode::MISDIRECTED_REQUEST, message));
        };
        if headers.get(ORIGIN).is_some_and(|sender| *sender != origin.to_string().as_str()) {
            return Err(ApiError::new(StatusCode::FORBIDDEN, "cross-origin requests are not allowed"));
        }
        Ok(origin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_foreign_hosts_and_origins() {
        let public = Origin::parse("https://Berth.example:443/");
        let origins = Origins::new(public, "127.0.0.1:7080".parse().unwrap(), false);
        for (host, sender, expected) in [
            ("127.0.0.1:7080", None, Ok("berth-7080")),
            ("localhost:7080", Some("http://localhost:7080"), Ok("berth-7080")),
            ("berth.example", Some("https://berth.example"), Ok("__Host-berth")),
            ("berth.example", Some("http://berth.example"), Err(403)),
            ("127.0.0.1:7080", Some("http://127.0.0.1:8000"), Err(403)),
            ("127.0.0.1:7080", Some("null"), Err(403)),
            ("evil.example:7080", Some("http://evil.example:7080"), Err(421)),
            ("127.0.0.1", None, Err(421)),
            ("", None, Err(421)),
        ] {
            let mut headers = HeaderMap::from_iter([(HOST, host.parse().unwrap())]);
            headers.extend(sender.map(|sender| (ORIGIN, sender.parse().unwrap())));
            let found =
                origins.check(&headers).map(Origin::cookie_name).map_err(|error| error.status.as_u16());
            assert_eq!(found, expected.map(str::to_owned), "{host} {sender:?}");
        }
    }

    #[test]
    fn rejects_urls_that_are_not_bare_origins() {
        for url in
            ["", "berth.example", "ftp://a", "https://a/berth", "https://a?b", "https://me@a", "https://a#b"]
        {
            assert_eq!(Origin::parse(url), None, "{url}");
        }
    }
}
