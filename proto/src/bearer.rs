//! How a caller shows its token and the epoch that it knows: as headers of each request.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_types::id::TokenHash;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// The header with the token.
pub const HEADER: &str = "authorization";
/// The header with the address of the caller for whom a server's page passes a request on.
pub const RELAYED_HEADER: &str = "berth-relayed-for";
/// The header with the signed statement of an epoch. A restored cluster puts it on each answer, and callers repeat it in
/// each request. So it reaches servers from before the restore, and stops them.
pub const EPOCH_HEADER: &str = "berth-epoch";
/// Stands before the token.
const SCHEME: &str = "Bearer ";
/// Begins each token, so that people and programs that look for secrets know one when they see it.
pub const PREFIX: &str = "berth_";

/// Stands between the secret and the fingerprint of the authority that the bearer trusts. Only the secret is sent.
const TRUSTS: char = '.';

/// Splits a token into its secret and the fingerprint of the authority, if there is one.
pub fn parts(token: &str) -> (&str, Option<&str>) {
    match token.split_once(TRUSTS) {
        Some((secret, authority)) => (secret, Some(authority)),
        None => (token, None),
    }
}

/// Adds the fingerprint of an authority to a secret. It may be empty.
pub fn trusting(secret: &str, authority: &str) -> String {
    if authority.is_empty() { secret.to_owned() } else { format!("{secret}{TRUSTS}{authority}") }
}

/// Adds a token to each request, if there is one.
#[derive(Debug, Clone, Default)]
pub struct Bearer {
    token: Option<MetadataValue<Ascii>>,
    relayed_for: Option<MetadataValue<Ascii>>,
    pub epoch: KnownEpoch,
}

/// The statement of the epoch that a caller has heard last. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct KnownEpoch(Arc<Mutex<Option<MetadataValue<Ascii>>>>);

impl KnownEpoch {
    /// Begins with what [`KnownEpoch::text`] gave in an earlier process.
    pub fn new(text: Option<&str>) -> KnownEpoch {
        KnownEpoch(Arc::new(Mutex::new(text.and_then(|text| text.trim().parse().ok()))))
    }

    pub fn text(&self) -> Option<String> {
        Some(self.lock().as_ref()?.to_str().ok()?.to_owned())
    }

    /// Takes the statement of an answer. Returns true if it is new.
    pub fn learn(&self, answer: &MetadataMap) -> bool {
        answer.get(EPOCH_HEADER).is_some_and(|said| self.lock().replace(said.clone()).as_ref() != Some(said))
    }

    fn lock(&self) -> MutexGuard<'_, Option<MetadataValue<Ascii>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The text cannot be sent as a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a token begins with `{PREFIX}` and has no spaces")]
pub struct NotAToken;

impl Bearer {
    /// # Errors
    /// The text is no token.
    pub fn new(token: Option<&str>) -> Result<Bearer, NotAToken> {
        let Some(token) = token else { return Ok(Bearer::default()) };
        let (token, _) = parts(token);
        if !token.starts_with(PREFIX) || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(NotAToken);
        }
        let mut value: MetadataValue<Ascii> = format!("{SCHEME}{token}").parse().map_err(|_| NotAToken)?;
        // It is in no log then.
        value.set_sensitive(true);
        Ok(Bearer { token: Some(value), ..Bearer::default() })
    }

    /// The token of somebody else, who has sent it from this address.
    ///
    /// # Errors
    /// The text is no token.
    pub fn relayed(token: &str, from: IpAddr) -> Result<Bearer, NotAToken> {
        Ok(Bearer { relayed_for: from.to_string().parse().ok(), ..Bearer::new(Some(token))? })
    }

    pub fn is_empty(&self) -> bool {
        self.token.is_none()
    }
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.token {
            request.metadata_mut().insert(HEADER, value.clone());
        }
        if let Some(statement) = self.epoch.lock().clone() {
            request.metadata_mut().insert(EPOCH_HEADER, statement);
        }
        if let Some(value) = &self.relayed_for {
            request.metadata_mut().insert(RELAYED_HEADER, value.clone());
        }
        Ok(request)
    }
}

/// The hash of the token in a header's value; `None` if the value has another form.
pub fn hash_of(header: &str) -> Option<TokenHash> {
    let (scheme, token) = header.split_at_checked(SCHEME.len())?;
    scheme.eq_ignore_ascii_case(SCHEME).then(|| TokenHash::of(token.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_client_sends_is_what_a_server_finds_and_nothing_prints_it() {
        let mut bearer = Bearer::new(Some(&trusting("berth_abc", "0a"))).unwrap();
        let request = bearer.call(Request::new(())).unwrap();
        let header = request.metadata().get(HEADER).unwrap();
        assert_eq!(hash_of(header.to_str().unwrap()), Some(TokenHash::of("berth_abc")));
        assert!(!format!("{bearer:?}").contains("abc"), "{bearer:?}");
        for (text, token) in [("bearer berth_abc", true), ("Basic berth_abc", false), ("", false)] {
            assert_eq!(hash_of(text).is_some(), token, "{text}");
        }
        for wrong in ["", "abc", "berth_a b", "berth_\u{e9}"] {
            assert_eq!(Bearer::new(Some(wrong)).unwrap_err(), NotAToken, "{wrong}");
        }
    }
}
