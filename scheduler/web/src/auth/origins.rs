//! `Host` and `Origin` checks against cross-origin requests and DNS rebinding. Any website can make a browser send
//! requests to this listener, also under the site's own host name.

use std::fmt;
use std::net::SocketAddr;

use axum::http::header::{HOST, ORIGIN};
use axum::http::{HeaderMap, StatusCode, Uri};

use crate::error::ApiError;

/// A scheme, a host and a port, as browsers write them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) secure: bool,
    /// With the port, unless that is the usual one of the scheme.
    host: String,
}

impl Origin {
    fn new(secure: bool, host: &str) -> Origin {
        let host = host.strip_suffix(if secure { ":443" } else { ":80" }).unwrap_or(host);
        Origin { secure, host: host.to_ascii_lowercase() }
    }

    /// Reads an address such as `https://berth.example.org`; `None` if it has more or less than that.
    pub(crate) fn parse(url: &str) -> Option<Origin> {
        let uri: Uri = url.parse().ok()?;
        let scheme = uri.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))?;
        let is_bare = uri.path() == "/" && !url.contains(['?', '#', '@']);
        is_bare.then_some(Origin::new(scheme == "https", uri.authority()?.as_str()))
    }

    /// The name of the session's cookie. It has the port, because all ports of a host share their cookies.
    pub(crate) fn cookie_name(&self) -> String {
        let port = self.host.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        let prefix = if self.secure { "__Host-" } else { "" };
        format!("{prefix}berth{}", port.map(|port| format!("-{port}")).unwrap_or_default())
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.secure { "https" } else { "http" }, self.host)
    }
}

/// All origins of one listener. There is at least one.
#[derive(Debug)]
pub(crate) struct Origins(Vec<Origin>);

impl Origins {
    pub(crate) fn new(public: Option<Origin>, address: SocketAddr, secure: bool) -> Origins {
        let localhost = address.ip().is_loopback().then(|| format!("localhost:{}", address.port()));
        let own = [address.to_string()].into_iter().chain(localhost).map(|host| Origin::new(secure, &host));
        Origins(public.into_iter().chain(own).collect())
    }

    /// The one that people are told.
    pub(crate) fn first(&self) -> &Origin {
        &self.0[0]
    }

    /// The origin to which a request was sent. Refuses other hosts, and requests that a page of another origin has made.
    pub(crate) fn check(&self, headers: &HeaderMap) -> Result<&Origin, ApiError> {
        let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let Some(origin) = self.0.iter().find(|own| **own == Origin::new(own.secure, host)) else {
            let message = "the page does not answer under this name and port; use the address that Berth has printed, or \
                           give this one to the server as --page-url";
            return Err(ApiError::new(StatusCode::MISDIRECTED_REQUEST, message));
        };
        if headers.get(ORIGIN).is_some_and(|sender| *sender != origin.to_string().as_str()) {
            return Err(ApiError::new(StatusCode::FORBIDDEN, "pages of other origins may not ask here"));
        }
        Ok(origin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_host_and_the_own_page_are_answered() {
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
                origins.check(&headers).map(Origin::cookie_name).map_err(|problem| problem.status.as_u16());
            assert_eq!(found, expected.map(str::to_owned), "{host} {sender:?}");
        }
    }

    #[test]
    fn an_origin_has_nothing_but_scheme_host_and_port() {
        for url in
            ["", "berth.example", "ftp://a", "https://a/berth", "https://a?b", "https://me@a", "https://a#b"]
        {
            assert_eq!(Origin::parse(url), None, "{url}");
        }
    }
}
