//! Joins a new server or agent to a cluster, with the token from `berth operator join-token`.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_client::{Client, Config, Error, JoinedServer, Keys, OwnKey, Who};
use berth_tls::write_private_file;

use crate::failure::Failure;
use crate::failure::exit::Exit;

/// Where an agent keeps the addresses of the servers, beside its keys.
const SERVERS: &str = "servers";
/// Where a server keeps which member it is, beside its keys.
const MEMBER: &str = "member";
/// Holds the keys of a server until it has all of them.
const UNFINISHED: &str = "unfinished";

/// The servers of a cluster, and a token for one of them: `10.0.0.1:7070,10.0.0.2:7070/berth_...`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct JoinToken {
    pub(crate) servers: Vec<String>,
    pub(crate) token: String,
}

impl JoinToken {
    pub(crate) fn parse(text: &str) -> Option<JoinToken> {
        let (servers, token) = text.trim().split_once('/')?;
        let servers: Vec<String> = servers.split(',').map(str::to_owned).collect();
        let fits = servers.iter().all(|server| server.contains(':')) && token.starts_with("berth_");
        fits.then(|| JoinToken { servers, token: token.to_owned() })
    }

    pub(crate) fn text(&self) -> String {
        format!("{}/{}", self.servers.join(","), self.token)
    }

    /// Whether it is a word of the cluster with these keys.
    fn is_of(&self, keys: &Keys) -> bool {
        self.token.split_once('.').is_none_or(|(_, authority)| authority == keys.fingerprint().to_string())
    }

    /// Asks one server after the other, because some of them may have no keys yet. With `keys`, it shows these and not the
    /// token.
    async fn ask<T>(
        &self,
        keys: Option<&Arc<Keys>>,
        what: impl AsyncFn(Client) -> Result<T, Error>,
    ) -> Result<T, Failure> {
        let mut last = None;
        for server in &self.servers {
            let config = Config { refusals: REFUSALS, ..Config::new([server]) };
            let config = match keys {
                Some(keys) => Config { keys: Some(Arc::clone(keys)), ..config },
                None => config.token(&self.token),
            };
            match what(Client::connect(config)?).await {
                Err(error @ (Error::Conflict(_) | Error::Unreachable { .. })) => last = Some(error),
                answer => return Ok(answer?),
            }
        }
        Err(last.expect("a word names servers").into())
    }
}

/// How long one server is asked if nothing listens there.
const REFUSALS: Duration = Duration::from_secs(2);

fn wrong(text: &str) -> Failure {
    let what = berth_spec::truncate(text, 20);
    Failure::new(
        Exit::InvalidSpec,
        None,
        format!("`{what}...` is not what `berth operator join-token` has printed"),
    )
}

/// A word of another cluster must not be passed over in silence.
fn check_cluster(dir: &Path, join: Option<&str>, keys: &Keys) -> Result<(), Failure> {
    match join.and_then(JoinToken::parse) {
        Some(word) if !word.is_of(keys) => {
            let data_dir = dir.parent().unwrap_or(dir).display();
            Err(Failure::new(Exit::QuotaOrConflict, None, format!("{data_dir} belongs to another cluster"))
                .help("to join this one, give an empty directory with --data-dir, or empty that one"))
        }
        Some(_) | None => Ok(()),
    }
}

/// The keys of an agent, and where its servers are. With `join` it gets them from the cluster the first time.
pub(crate) async fn agent(
    dir: &Path,
    node: &str,
    join: Option<&str>,
) -> Result<Option<(Arc<Keys>, Vec<String>)>, Failure> {
    let is_of_use = |keys: &Keys| !keys.has_ended() && keys.who() == Some(Who::Node(node.to_owned()));
    // With a word, an agent whose certificate has ended or names another node joins again.
    if let Some(keys) = Keys::open(dir).map_err(unusable)?
        && (join.is_none() || is_of_use(&keys))
    {
        check_cluster(dir, join, &keys)?;
        let servers = fs::read_to_string(dir.join(SERVERS)).unwrap_or_default();
        return Ok(Some((Arc::new(keys), servers.lines().map(str::to_owned).collect())));
    }
    let Some(join) = join else { return Ok(None) };
    let word = JoinToken::parse(join).ok_or_else(|| wrong(join))?;
    let own = OwnKey::create().map_err(unusable)?;
    let (letter, mut servers) = word.ask(None, async |client| client.join_node(node, &own).await).await?;
    // Those that have let it in can be reached from here.
    servers.retain(|server| !word.servers.contains(server));
    servers.splice(0..0, word.servers);
    fs::create_dir_all(dir)?;
    fs::write(dir.join(SERVERS), servers.join("\n"))?;
    let keys = Keys::keep(dir, &own, &letter).map_err(unusable)?;
    Ok(Some((Arc::new(keys), servers)))
}

/// Learns where the servers are by now, for the next start of an agent. Gets the next certificate, if the present one is old.
pub(crate) async fn renew(keys: &Arc<Keys>, dir: &Path, node: &str) -> Result<(), Failure> {
    let known = fs::read_to_string(dir.join(SERVERS)).unwrap_or_default();
    let config = Config { keys: Some(Arc::clone(keys)), ..Config::new(known.lines()) };
    let own = OwnKey::create().map_err(unusable)?;
    let (letter, servers) = Client::connect(config)?.join_node(node, &own).await?;
    let servers = servers.join("\n");
    if !servers.is_empty() && servers != known {
        write_private_file(&dir.join(SERVERS), servers.as_bytes())?;
    }
    if keys.is_old() {
        keys.renew(&own, &letter.certificate).map_err(unusable)?;
    }
    Ok(())
}

/// Which member of the cluster a server is that has joined it. With `join` it joins the first time; its peers reach it at
/// `address`. A server that was there before its cluster had keys is the member `known`, and only gets them.
pub(crate) async fn server(
    dir: &Path,
    address: &str,
    known: Option<u64>,
    join: Option<&str>,
) -> Result<Option<JoinedServer>, Failure> {
    let own = Keys::open(dir).map_err(unusable)?;
    if let Some(keys) = &own {
        check_cluster(dir, join, keys)?;
    }
    let has_keys = own.is_some();
    let begun = match fs::read_to_string(dir.join(MEMBER)) {
        Ok(text) => Some(
            read_member(&text)
                .ok_or_else(|| Failure::other(format!("{} is damaged", dir.join(MEMBER).display())))?,
        ),
        Err(_) => None,
    };
    if has_keys && (begun.is_some() || known.is_some()) {
        return Ok(begun);
    }
    let Some(word) = join.and_then(JoinToken::parse) else {
        return match begun {
            // Alone it would begin a cluster of its own.
            Some(_) => Err(Failure::new(
                Exit::InvalidSpec,
                None,
                "this server was cut off while it joined its cluster",
            )
            .help("start it once more with what `berth operator join-token server` prints")),
            None => Ok(None),
        };
    };
    let known = known.or(begun.as_ref().map(|member| member.id));
    let own = OwnKey::create().map_err(unusable)?;
    let (mut letter, member) =
        word.ask(None, async |client| client.join_server(address, known, &own).await).await?;
    if known.is_some() && begun.is_none() && letter.statement.is_some() {
        return Err(Failure::new(
            Exit::QuotaOrConflict,
            None,
            "this server is from before the cluster was restored",
        )
        .help("move its data directory aside, and let it join anew"));
    }
    // With its certificate the server is one of them, and gets what all of them have.
    let unfinished = dir.join(UNFINISHED);
    let keys = Arc::new(Keys::keep(&unfinished, &own, &letter).map_err(unusable)?);
    letter.secrets = Some(word.ask(Some(&keys), async |client| client.server_keys().await).await?);
    let was_member = known.is_some() && begun.is_none();
    if !was_member {
        // The keys come last: with them, the server starts without a word.
        write_private_file(&dir.join(MEMBER), write_member(&member).as_bytes())?;
    }
    let keys = Keys::keep(dir, &own, &letter).map_err(unusable)?;
    fs::remove_dir_all(&unfinished)?;
    if was_member {
        keys.set_mixed(true).map_err(unusable)?;
        return Ok(None);
    }
    Ok(Some(member))
}

fn write_member(member: &JoinedServer) -> String {
    let mut text = format!("{} {}\n", member.id, member.cluster_id);
    for (id, address) in &member.members {
        text.push_str(&format!("{id} {address}\n"));
    }
    text
}

fn read_member(text: &str) -> Option<JoinedServer> {
    let mut lines = text.lines().map(|line| {
        let (id, rest) = line.split_once(' ')?;
        Some((id.parse().ok()?, rest.to_owned()))
    });
    let (id, cluster_id) = lines.next()??;
    Some(JoinedServer { id, cluster_id, members: lines.collect::<Option<_>>()? })
}

fn unusable(error: impl std::fmt::Display) -> Failure {
    Failure::other(format!("the keys cannot be used: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_word_and_a_member_read_back() {
        let word = JoinToken { servers: vec!["a:1".into(), "b:2".into()], token: "berth_x.0a".into() };
        assert!(JoinToken::parse(&word.text()) == Some(word));
        for wrong in ["", "a:1", "a/berth_x", "a:1/x", "7zq0"] {
            assert!(JoinToken::parse(wrong).is_none(), "{wrong}");
        }
        let member =
            JoinedServer { cluster_id: "7z".into(), id: 4, members: vec![(1, "10.0.0.1:7071".into())] };
        assert_eq!(read_member(&write_member(&member)), Some(member));
        assert_eq!(read_member("x"), None);
    }
}
