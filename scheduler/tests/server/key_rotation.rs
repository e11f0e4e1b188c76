//! Rotation of the CA and the secrets key on a running cluster.
//!
//! - `join(token, node)` returns the certificate and key of a new host. `renew(keys)` returns their
//!   successor, or `None` if no renewal is due.
//! - `caller(token, keys)` connects with a bearer token, a client certificate, both or neither.
//! - `call(caller, method)` sends an empty request.
//! - `agent.assignments(n)` waits until a fake agent is told to start `n` attempts, and returns them with its
//!   epoch.
//! - `server_keys(n)` reads the credentials that server `n` has on disk at that moment.

use berth_proto::v1::keys_client::KeysClient;
use berth_proto::v1::{self, ErrorCode};
use berth_types::model::{JoinTerms, Role};

use crate::secure_cluster::{SecureCluster, call, error_code, secret_of, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retiring_the_ca_locks_out_only_its_certificates() {
    let cluster = SecureCluster::three_servers().await;
    let token = cluster.token("join", Role::Node, JoinTerms::default()).await;
    let node = cluster.join(&token, "n1").await.unwrap();
    let _agent = cluster.agent(&node, "n1").await;
    let stolen = cluster.server_keys(0);

    // The rotation gives every server a certificate from the new CA.
    let mut keys = KeysClient::new(cluster.operator());
    let rotated = keys.rotate_authority(v1::RotateAuthorityRequest {}).await.unwrap().into_inner();
    for server in 0..3 {
        assert_eq!(cluster.server_keys(server).certificate().issuer.to_string(), rotated.ca_fingerprint);
    }

    // The old CA cannot be retired until the node has renewed. Until then, the stolen certificate works too.
    let retire = v1::RetireAuthoritiesRequest { force: false };
    let rejected = keys.retire_authorities(retire).await.unwrap_err();
    assert!(rejected.message().contains("still depend on it: n1"), "{rejected}");
    let renewed = cluster.renew(&node).await.unwrap().expect("the certificate is from the previous CA");
    assert!(cluster.renew(&renewed).await.unwrap().is_none());
    call(cluster.caller(None, Some(&stolen)), "berth.internal.v1.Join/ServerKeys").await.unwrap();

    // Retiring it locks the thief out.
    keys.retire_authorities(retire).await.unwrap();
    let rejected = call(cluster.caller(None, Some(&stolen)), "berth.internal.v1.Join/ServerKeys").await;
    assert_eq!(error_code(rejected), ErrorCode::Token);
    // The servers have reconnected, and tokens from before the rotation still work.
    until("a write", async || cluster.join(&token, "n2").await.is_ok()).await;
    assert!(cluster.renew(&renewed).await.unwrap().is_none());
    let audit_log = cluster.audit_log().await;
    assert!(["rotate ca", "retire previous ca"].iter().all(|line| audit_log.iter().any(|own| own == line)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_server_decrypts_secrets_after_a_rotation() {
    let cluster = SecureCluster::three_servers().await;
    let token = cluster.token("join", Role::Node, JoinTerms::default()).await;
    let node = cluster.join(&token, "n1").await.unwrap();
    let mut agent = cluster.agent(&node, "n1").await;

    // The task's secret has the tenant's name, `default`, as its value. 1 is the idempotency key.
    cluster.run_with_secret("default", 1).await;
    let attempt = agent.assignments(1).await.0[0].attempt;
    let ciphertext = || {
        let view = cluster.leader().log().latest();
        view.state.tables().secrets().iter().next().unwrap().1.ciphertext.clone()
    };
    let before = ciphertext();

    // Key 2 replaces the cluster's first key. The secret is readable both before and after it is
    // re-encrypted.
    let mut keys = KeysClient::new(cluster.operator());
    let rotated = keys.rotate_secrets_key(v1::RotateSecretsKeyRequest {}).await.unwrap().into_inner();
    assert_eq!(rotated.secrets_key_number, 2);
    assert_eq!(secret_of(cluster.channel(&node), attempt).await.unwrap(), "default");
    keys.reencrypt_secrets(v1::ReencryptSecretsRequest::default()).await.unwrap();
    assert_ne!(ciphertext(), before);
    for server in 0..3 {
        assert_eq!(secret_of(cluster.channel_to(server, Some(&node)), attempt).await.unwrap(), "default");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_changes_nothing_while_a_server_is_down() {
    let mut cluster = SecureCluster::three_servers().await;
    let before = cluster.server_keys(cluster.leader).keyring();
    let operator = cluster.operator();
    cluster.servers.remove((cluster.leader + 1) % 3).stop().await;
    let rejected =
        KeysClient::new(operator).rotate_authority(v1::RotateAuthorityRequest {}).await.unwrap_err();
    assert!(rejected.message().contains("is not responding; start it or remove it"), "{rejected}");
    assert!(cluster.server_keys(cluster.leader).keyring() == before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_members_get_the_keys() {
    let cluster = SecureCluster::three_servers().await;

    // The certificate is signed by the real CA, but no member has the ID 99.
    let forged = cluster.forged_server(99);
    let rejected = call(cluster.caller(None, Some(&forged)), "berth.internal.v1.Join/ServerKeys").await;
    assert_eq!(error_code(rejected), ErrorCode::Denied);
}
