//! A server without state, which waits until it may found a cluster or is invited into one.

use std::time::Duration;

use berth_listener::{Limiter, Limits};
use berth_tls::{Keyring, Stream};
use futures_util::future::{join_all, select_ok};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Config;
use super::conversation::{self, Greeting, Invitation};
use super::rules::{self, Obstacle};

/// The pause between attempts to found a cluster while some servers have not started yet.
const STARTING_PAUSE: Duration = Duration::from_millis(100);
/// The pause after any other obstacle. A member logs each call as a failed handshake.
const OBSTACLE_PAUSE: Duration = Duration::from_secs(3);
/// How long a leader may take for its verdict, which needs a write to its log.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(30);
const CALL_BACK_TIMEOUT: Duration = Duration::from_secs(10);

/// How the wait has ended. The caller must record it durably before it starts the server.
#[derive(Debug)]
pub enum Outcome {
    /// This server has the first name, and founds the cluster.
    Found,
    Invited(Invitation),
}

/// Waits on the peer port until this server has a cluster. `process` must be random. Without `may_found`, it waits only
/// for an invitation.
pub async fn wait(
    config: &Config,
    listener: TcpListener,
    process: u64,
    standby: bool,
    may_found: bool,
) -> Outcome {
    let own = Greeting { process, peers: config.peers.clone(), standby, can_start_tls: true };
    if !may_found {
        tracing::info!(
            "waiting for a cluster, whose leader must list this server and have the same secret; this server founds \
             none, because a token file is absent"
        );
    }

    // Whichever ends first drops the other, with the listener and all of its connections.
    tokio::select! {
        invitation = Box::pin(wait_for_invitation(config, listener, &own)) => Outcome::Invited(invitation),
        () = Box::pin(wait_until_founder(config, &own)), if may_found => Outcome::Found,
    }
}

async fn wait_until_founder(config: &Config, own: &Greeting) {
    let mut reported = String::new();
    loop {
        // Hang up after each greeting, so that the server is free for other callers.
        let calls = config.peers.iter().map(async |name| {
            conversation::call(name, config.secret.as_deref()).await.map(|(greeting, _)| greeting)
        });
        let results = join_all(calls).await;

        let answers: Vec<_> = results.iter().map(|result| result.as_ref().ok().cloned()).collect();
        let Err(obstacle) = rules::check_founding(own, &answers) else { return };

        // The obstacle concerns the first name that has failed.
        let mut errors = results.iter().filter_map(|result| result.as_ref().err());
        let is_starting = matches!(obstacle, Obstacle::NoGreeting(_))
            && errors.clone().all(|error| matches!(error, conversation::Error::Unreachable(_)));
        let reason = match (&obstacle, errors.next()) {
            (Obstacle::NoGreeting(_), Some(error)) => format!("{obstacle}: {error}"),
            _ => obstacle.to_string(),
        };

        if reason != reported {
            tracing::info!(reason, "waiting for a cluster");
            reported = reason;
        }
        sleep(if is_starting { STARTING_PAUSE } else { OBSTACLE_PAUSE }).await;
    }
}

async fn wait_for_invitation(config: &Config, listener: TcpListener, own: &Greeting) -> Invitation {
    let mut callers =
        Callers { listener, limiter: Limiter::new("peers", Limits::default()), handshakes: JoinSet::new() };
    let mut reported = None;

    // One conversation ends before the next begins. A leader that is greeted therefore knows that no earlier invitation
    // can still arrive.
    loop {
        let stream = callers.next(config).await;
        let Ok(Ok(verdict)) = timeout(VERDICT_TIMEOUT, conversation::greet(stream, own)).await else {
            continue;
        };

        let Some(invitation) = verdict.invitation else {
            let id = verdict.must_remove;
            if reported.replace(id) != Some(id) {
                tracing::warn!(
                    "cannot join the cluster: this server has no state, and may be the missing server {id}; if server \
                     {id} has lost its disk, run `berth operator remove {id}`"
                );
            }
            continue;
        };

        if is_from_listed_cluster(config, &invitation).await {
            return invitation;
        }
        tracing::warn!("ignoring an invitation: no server in `server.peers` answers for that cluster");
    }
}

/// Checks that a listed name has a certificate from the invitation's CA. Otherwise, the secret alone could draw this
/// server into another cluster from any address.
async fn is_from_listed_cluster(config: &Config, invitation: &Invitation) -> bool {
    // An insecure cluster has keys once it has been restored, because they sign its epoch.
    let Some(secret) = &config.secret else { return config.insecure || invitation.keyring.is_empty() };

    let Ok(keyring) = Keyring::decode(&invitation.keyring) else { return false };
    let Some(dialer) = secret.dialer_for_cluster(&keyring) else { return false };
    let calls = config.peers.iter().map(|name| Box::pin(dialer.connect(name)));
    matches!(timeout(CALL_BACK_TIMEOUT, select_ok(calls)).await, Ok(Ok(_)))
}

/// Accepts the callers that prove the secret. Their handshakes run concurrently, so that a stranger blocks nobody.
struct Callers {
    listener: TcpListener,
    /// Bounds the number of handshakes and their duration.
    limiter: Limiter,
    handshakes: JoinSet<Option<Stream>>,
}

impl Callers {
    async fn next(&mut self, config: &Config) -> Stream {
        loop {
            tokio::select! {
                biased;
                Some(finished) = self.handshakes.join_next() => {
                    if let Ok(Some(stream)) = finished {
                        return stream;
                    }
                }
                (stream, connection) = self.limiter.accept(&self.listener) => {
                    // Failures are routine, because members keep dialing the server that this one replaces.
                    let secret = config.secret.clone();
                    self.handshakes.spawn(async move {
                        connection.run(Box::pin(conversation::accept(stream, secret.as_deref()))).await?.ok()
                    });
                }
            }
        }
    }
}
