//! A server does not start with a `grpc_certificate` that it could never present.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_daemon::metrics::{Health, Registry};
use berth_daemon::tasks::Tasks;
use berth_scheduler::config::Config;
use berth_scheduler::server::{Server, StartError};
use berth_tls::{CertificateFiles, CertificateRequest, Credentials, Identity};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};

use crate::servers::{Running, standalone_config, three_configs};

/// Writes a key and its certificate from a new CA. A server's certificate has a DNS name, and a node's has none.
fn write_certificate(dir: &Path, identity: &Identity) -> CertificateFiles {
    let random = SystemRandom::new();
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &random).unwrap();
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, pkcs8.as_ref(), &random).unwrap();

    let keyring = Credentials::bootstrap(&dir.join("ca"), 1).unwrap().keyring();
    let public_key = key.public_key().as_ref();
    let request = CertificateRequest { identity, public_key, claims: &[], issued: SystemTime::now() };
    let certificate = keyring.signer().unwrap().sign(&request).unwrap();

    let files = CertificateFiles { chain: dir.join("chain.pem"), key: dir.join("key.pem") };
    fs::write(&files.chain, pem("CERTIFICATE", &certificate)).unwrap();
    fs::write(&files.key, pem("PRIVATE KEY", pkcs8.as_ref())).unwrap();
    files
}

fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der))
}

async fn start_error(config: Config) -> StartError {
    Server::start(config, &Tasks::new(), &Registry::new(), &Health::new()).await.unwrap_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_needs_a_cluster_with_tls() {
    let dir = tempfile::tempdir().unwrap();
    let grpc_certificate = Some(write_certificate(dir.path(), &Identity::Server(1)));

    // Only a standalone server creates a CA without being asked to.
    let plaintext = three_configs(["1", "2", "3"].map(|id| dir.path().join(id))).remove(0);
    let error = start_error(Config { grpc_certificate: grpc_certificate.clone(), ..plaintext }).await;
    assert!(matches!(error, StartError::GrpcCertificateWithoutTls), "{error}");

    let with_tls = standalone_config(dir.path().join("standalone"));
    Running::start(Config { grpc_certificate, ..with_tls }).await.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_needs_a_dns_name() {
    let dir = tempfile::tempdir().unwrap();
    let grpc_certificate = Some(write_certificate(dir.path(), &Identity::Node("n1".into())));

    let error = start_error(Config { grpc_certificate, ..standalone_config(dir.path().join("data")) }).await;
    assert!(matches!(error, StartError::GrpcCertificateWithoutName(_)), "{error}");
}
