//! Finds a server's cluster at startup: from its data directory, a join token or the list of servers.

use std::path::Path;
use std::sync::Arc;

use berth_client::{JoinedServer, api};
use berth_daemon::metrics::{Health, Status};
use berth_daemon::tasks::Tasks;
use berth_proto::bearer;
use berth_proto::convert::ProtoEnum as _;
use berth_scheduler::config::{Bootstrap, FIRST_MEMBER};
use berth_scheduler::formation::{self, FirstToken};
use berth_scheduler::recovery::restore::{TRIAL_MARKER, has_state};
use berth_tls::{Fingerprint, ServersSecret};
use berth_types::id::TokenHash;
use berth_types::model::Role;

use crate::config;
use crate::failure::Failure;
use crate::join::{self, Waiting};
use crate::join_token::{JoinToken, check_role};

/// The fewest characters in a token's secret. Backups contain its hash, so a short one could be guessed offline.
const SECRET_CHARACTERS_MIN: usize = 32;

/// A server's place in its cluster.
pub(super) struct Membership {
    pub(super) bootstrap: Bootstrap,
    pub(super) formation: formation::Config,
    pub(super) advertised: config::Advertised,
}

/// Returns once the server has a cluster, which for a new server with a list may take any time.
pub(super) async fn find(
    config: &config::Server,
    health: &Health,
    tasks: &Tasks,
) -> Result<Membership, Failure> {
    let (formation, mismatch) = formation_config(config)?;

    let joined = if formation.peers.is_empty() || config.join.is_some() {
        let address = config.advertised(None)?.for_peers.unwrap_or_else(|| config.peer_listen.to_string());
        join::server(&config.data_dir, &address, config.standby, config.join.as_deref()).await?
    } else {
        let waiting = Waiting {
            formation: &formation,
            peer_listen: config.peer_listen,
            standby: config.standby,
            may_found: may_found(config, &formation),
            mismatch,
        };

        health.report("raft", Status::NotReady("waiting for a cluster".to_owned()));
        let joining = Box::pin(join::listed_server(&config.data_dir, waiting));
        let stopped = || Failure::other("the server was stopped before it had a cluster");
        tasks.token().run_until_cancelled(joining).await.ok_or_else(stopped)??
    };

    let Some(JoinedServer { cluster_id, id, mut members }) = joined else {
        let bootstrap = Bootstrap::Standalone { cluster: config.cluster.clone() };
        return Ok(Membership { bootstrap, formation, advertised: config.advertised(None)? });
    };

    let admitted_as = members.iter().find(|(member, _)| *member == id).map(|(_, name)| name.as_str());
    let advertised = config.advertised(admitted_as)?;
    members.retain(|(member, _)| *member != id);

    let cluster = cluster_id
        .parse()
        .map_err(|error| Failure::other(format!("invalid cluster ID `{cluster_id}`: {error}")))?;
    let bootstrap = if id == FIRST_MEMBER {
        Bootstrap::Found { cluster }
    } else {
        Bootstrap::Join { id, cluster, members }
    };
    Ok(Membership { bootstrap, formation, advertised })
}

/// Returns whether the operator allows a new cluster. Deleting the token files withdraws that, so that servers which
/// have lost all their disks do not start over with tokens that may have been revoked.
fn may_found(config: &config::Server, formation: &formation::Config) -> bool {
    if formation.secret.is_none() {
        return true;
    }

    let configured = config.operator_token_file.iter().chain(&config.agent_token_file).count();
    config.operator_token_file.is_some() && formation.tokens.len() == configured
}

/// Also returns an error for a token that does not pin the servers' secret. That is normal after a rotation, and prevents
/// only the founding of a cluster.
fn formation_config(config: &config::Server) -> Result<(formation::Config, Option<Failure>), Failure> {
    // A drill that has inherited the real configuration must not admit the real cluster's servers.
    if config.peers.is_empty() || berth_durable::exists(config.data_dir.join(TRIAL_MARKER))? {
        return Ok((formation::Config::default(), None));
    }

    let secret = config.secret_file.as_deref().map(ServersSecret::read).transpose();
    let secret =
        secret.map_err(|error| Failure::other(format!("cannot use `server.secret_file`: {error}")))?;

    let mut tokens: Vec<FirstToken> = Vec::new();
    let mut foreign_files = Vec::new();
    for (file, setting, name, role) in [
        (&config.operator_token_file, "server.operator_token_file", "first-operator", Role::Operator),
        (&config.agent_token_file, "server.agent_token_file", "first-agents", Role::Node),
    ] {
        let Some(file) = file else { continue };
        let (hash, pin) = match read_token(file, setting, role) {
            Ok(Some(token)) => token,
            Ok(None) => {
                tracing::info!(file = %file.display(), "a token file does not exist");
                continue;
            }
            // A server with state never uses the file.
            Err(failure) if has_state(&config.data_dir)? => {
                tracing::warn!(reason = failure.summary(), "ignoring a token file");
                continue;
            }
            Err(failure) => return Err(failure),
        };
        if tokens.iter().any(|other| other.hash == hash) {
            return Err(Failure::usage("the agents and the first operator must have different tokens"));
        }
        if secret.as_ref().is_some_and(|secret| secret.fingerprint() != pin) {
            foreign_files.push(file.display().to_string());
        }
        tokens.push(FirstToken { name, role, hash });
    }

    let mismatch = config.secret_file.as_ref().filter(|_| !foreign_files.is_empty()).map(|secret_file| {
        let message = format!(
            "cannot found a cluster: {} does not belong to {}, so clients would not trust the servers",
            secret_file.display(),
            foreign_files.join(" and ")
        );
        Failure::usage(message).help("use the three files from one run of `berth operator init`")
    });

    let formation = formation::Config {
        peers: config.peers.clone(),
        secret: secret.map(Arc::new),
        insecure: config.insecure,
        tokens,
    };
    Ok((formation, mismatch))
}

/// Returns the hash of the token in a file and the fingerprint that it pins, or `None` if the file does not exist.
fn read_token(file: &Path, setting: &str, role: Role) -> Result<Option<(TokenHash, Fingerprint)>, Failure> {
    let text = berth_durable::if_exists(berth_text::read_file(file))
        .map_err(|error| Failure::other(format!("cannot read {}: {error}", file.display())))?;
    let Some(text) = text else { return Ok(None) };

    // After a rotation, the agents' file may hold the output of `berth operator join-token`.
    let token = JoinToken::parse(&text).map_or_else(|| text.trim().to_owned(), |join_token| join_token.token);
    let (secret, pin) = bearer::split_token(&token);
    let role = api::Role::try_from(role.to_proto()).unwrap_or_default();
    check_role(secret, role, format_args!("{} as `{setting}`", file.display()))?;

    let random =
        secret.strip_prefix(&bearer::role_prefix(role)).or_else(|| secret.strip_prefix(bearer::PREFIX));
    let is_complete = random.is_some_and(|random| {
        random.len() >= SECRET_CHARACTERS_MIN
            && random.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    });
    match pin.and_then(|pin| pin.parse().ok()) {
        Some(pin) if is_complete => Ok(Some((TokenHash::of(secret), pin))),
        Some(_) | None => {
            let message = format!("cannot use {}: it does not contain a complete token", file.display());
            Err(Failure::usage(message).help("generate the files with `berth operator init`"))
        }
    }
}
