//! The text form of a join token.

/// A cluster's server addresses and a token: `10.0.0.1:7070,10.0.0.2:7070/berth_...`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct JoinToken {
    pub(crate) servers: Vec<String>,
    pub(crate) token: String,
}

impl JoinToken {
    pub(crate) fn parse(text: &str) -> Option<JoinToken> {
        let (servers, token) = text.trim().split_once('/')?;
        let servers: Vec<String> = servers.split(',').map(str::to_owned).collect();
        let is_valid = servers.iter().all(|server| server.contains(':')) && token.starts_with("berth_");
        is_valid.then(|| JoinToken { servers, token: token.to_owned() })
    }

    pub(crate) fn text(&self) -> String {
        format!("{}/{}", self.servers.join(","), self.token)
    }
}
