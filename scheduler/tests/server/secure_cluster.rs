//! A test cluster that requires TLS and authentication, and clients for it.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use berth_proto::agent::{self, agents_client::AgentsClient};
use berth_proto::bearer::Bearer;
use berth_proto::convert::status;
use berth_proto::internal::{self, join_client::JoinClient};
use berth_proto::v1::audit_client::AuditClient;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::secrets_client::SecretsClient;
use berth_proto::v1::{self, ErrorCode};
use berth_scheduler::config::{Config, KEYS};
use berth_scheduler::leader;
use berth_scheduler::server::Server;
use berth_tls::{
    CertificateRequest, Connector, CredentialBundle, Credentials, Fingerprint, HostKey, Identity, Keyring,
};
use berth_types::command::reply::Reply;
use berth_types::command::{Command, TokenSpec};
use berth_types::id::TokenHash;
use berth_types::job_spec::template::Template;
use berth_types::model::{JoinTerms, Role};
use berth_types::time::Millis;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::requests::{submission, test_job, write};
use crate::servers::{DEADLINE, Running, leader, standalone_config, start_all, three_configs};

const OPERATOR_TOKEN: &str = "berth_operator";

pub(crate) type Caller = InterceptedService<Channel, Bearer>;

pub(crate) struct SecureCluster {
    pub(crate) servers: Vec<Running>,
    configs: Vec<Config>,
    /// The index of the leader.
    pub(crate) leader: usize,
    /// The cluster's first CA, which tokens pin.
    authority: Fingerprint,
    /// The number of simulated hosts so far. Each is a directory that holds one set of credentials.
    hosts: AtomicU32,
    dir: tempfile::TempDir,
}

impl SecureCluster {
    pub(crate) async fn one_server() -> SecureCluster {
        let dir = tempfile::tempdir().unwrap();
        SecureCluster::start(vec![standalone_config(dir.path().join("s1"))], dir).await
    }

    pub(crate) async fn three_servers() -> SecureCluster {
        let dir = tempfile::tempdir().unwrap();
        SecureCluster::start(three_configs(["s1", "s2", "s3"].map(|name| dir.path().join(name))), dir).await
    }

    async fn start(configs: Vec<Config>, dir: tempfile::TempDir) -> SecureCluster {
        // Fake agents send no heartbeats, and an expired lease must not be mistaken for a revocation.
        let leader_config = leader::Config { lease: Millis::from_secs(600), ..leader::Config::default() };
        let secure = |config| Config { insecure: false, leader: leader_config, ..config };
        let configs: Vec<_> = configs.into_iter().map(secure).collect();

        // Member 1 creates the CA. The others get their certificates on disk, without joining.
        let keyring = Credentials::bootstrap(&configs[0].data_dir.join(KEYS), 1).unwrap().keyring();
        for (member, config) in (1..).zip(&configs).skip(1) {
            issue(&config.data_dir.join(KEYS), &keyring, &Identity::Server(member), &[], SystemTime::now());
        }
        let servers = start_all(&configs).await;
        let leader = leader(&servers).await;
        let authority = keyring.fingerprint();
        let cluster = SecureCluster { servers, configs, leader, authority, hosts: AtomicU32::new(0), dir };

        // Once the leader accepts writes, create the token whose secret is `OPERATOR_TOKEN`.
        let mut status = cluster.leader().log().node().status();
        let ready = status.wait_for(|status| status.leader_ready_term.is_some());
        tokio::time::timeout(DEADLINE, ready).await.unwrap().unwrap();
        cluster.token("operator", Role::Operator, JoinTerms::default()).await;
        cluster
    }

    pub(crate) fn leader(&self) -> &Server {
        &self.servers[self.leader].server
    }

    /// Returns the credentials that the server at this index has on disk.
    pub(crate) fn server_keys(&self, server: usize) -> Credentials {
        Credentials::open(&self.configs[server].data_dir.join(KEYS)).unwrap().unwrap()
    }

    pub(crate) async fn execute(&self, command: Command) {
        assert_eq!(write(self.leader(), None, command).await.unwrap().1, Reply::Done);
    }

    /// Creates a token and returns its secret.
    pub(crate) async fn token(&self, name: &str, role: Role, join: JoinTerms) -> String {
        let secret = format!("berth_{name}");
        let hash = TokenHash::of(&secret);
        let spec = TokenSpec {
            tenant: String::new(),
            name: name.into(),
            role,
            hash,
            lifetime: None,
            parent: None,
            user: None,
            join,
        };
        self.execute(Command::CreateToken(spec)).await;
        secret
    }

    /// Opens a new connection to the server at this index.
    pub(crate) fn channel_to(&self, server: usize, keys: Option<&Credentials>) -> Channel {
        let endpoint =
            Channel::from_shared(format!("http://{}", self.servers[server].server.address())).unwrap();
        endpoint.connect_with_connector_lazy(Connector(berth_tls::dialer(self.authority, keys).unwrap()))
    }

    pub(crate) fn channel(&self, keys: &Credentials) -> Channel {
        self.channel_to(self.leader, Some(keys))
    }

    /// Connects to the leader with an optional bearer token and an optional client certificate.
    pub(crate) fn caller(&self, token: Option<&str>, keys: Option<&Credentials>) -> Caller {
        InterceptedService::new(self.channel_to(self.leader, keys), Bearer::new(token).unwrap())
    }

    pub(crate) fn operator(&self) -> Caller {
        self.caller(Some(OPERATOR_TOKEN), None)
    }

    fn new_host_dir(&self) -> PathBuf {
        self.dir.path().join(format!("host-{}", self.hosts.fetch_add(1, Ordering::Relaxed)))
    }

    /// Joins as a node on a new host.
    pub(crate) async fn join(&self, token: &str, node: &str) -> Result<Credentials, Status> {
        self.join_as(self.caller(Some(token), None), node).await
    }

    pub(crate) async fn join_as(&self, caller: Caller, node: &str) -> Result<Credentials, Status> {
        let key = HostKey::create().unwrap();
        let request =
            internal::JoinNodeRequest { node: node.into(), public_key: key.public_key().to_vec().into() };
        let issued = JoinClient::new(caller).join_node(request).await?.into_inner().issued;
        Ok(self.install(&key, &issued.unwrap()))
    }

    /// Asks for the successor of a certificate. Returns `None` if it is not due.
    pub(crate) async fn renew(&self, keys: &Credentials) -> Result<Option<Credentials>, Status> {
        let key = HostKey::create().unwrap();
        let request =
            internal::RenewNodeRequest { public_key: key.public_key().to_vec().into(), ..Default::default() };
        let issued = JoinClient::new(self.channel(keys)).renew_node(request).await?.into_inner().issued;
        Ok(issued.map(|issued| self.install(&key, &issued)))
    }

    fn install(&self, key: &HostKey, issued: &internal::IssuedCertificate) -> Credentials {
        let certificate = issued.certificate.to_vec();
        let keyring = Keyring::decode(&issued.keyring).unwrap();
        assert!(keyring.signer().is_none() && keyring.secrets_key().is_none(), "a node got private keys");
        let bundle = CredentialBundle { certificate, keyring, signed_epoch: None };
        Credentials::install(&self.new_host_dir(), key, &bundle).unwrap()
    }

    /// Returns the same credentials, as if they had been issued at another time.
    pub(crate) fn reissued_at(&self, keys: &Credentials, time: SystemTime) -> Credentials {
        let certificate = keys.certificate();
        let keyring = self.server_keys(0).keyring();
        issue(&self.new_host_dir(), &keyring, &certificate.identity, &certificate.claims, time)
    }

    /// Returns credentials for a server with any ID, as someone with the CA's key can create them.
    pub(crate) fn forged_server(&self, id: u64) -> Credentials {
        let keyring = self.server_keys(0).keyring();
        issue(&self.new_host_dir(), &keyring, &Identity::Server(id), &[], SystemTime::now())
    }

    /// Sets the secret `db` of a tenant to the tenant's name, and starts a task that uses it.
    pub(crate) async fn run_with_secret(&self, tenant: &str, key: u8) {
        let name = "db".to_owned();
        let value = tenant.to_owned();
        let secret = v1::SetSecretRequest { tenant: tenant.into(), name, value, ..Default::default() };
        SecretsClient::new(self.operator()).set(secret).await.unwrap();
        let mut spec = test_job(&["a"]);
        spec.tenant = tenant.into();
        spec.tasks[0].env = vec![("DB".into(), Template::parse("${secrets.db}").unwrap())];
        JobsClient::new(self.operator()).submit(submission(&spec, true, key)).await.unwrap();
    }

    /// Returns the audit log as `action object` lines.
    pub(crate) async fn audit_log(&self) -> Vec<String> {
        let listed = AuditClient::new(self.operator()).list(v1::ListAuditEventsRequest::default()).await;
        let events = listed.unwrap().into_inner().audit_events.into_iter();
        events.map(|event| format!("{} {}", event.action, event.object).trim_end().to_owned()).collect()
    }
}

/// Signs a certificate for a new key with the keyring's CA, and installs the credentials in `dir`.
fn issue(
    dir: &Path,
    keyring: &Keyring,
    identity: &Identity,
    claims: &[u8],
    issued: SystemTime,
) -> Credentials {
    let key = HostKey::create().unwrap();
    let request = CertificateRequest { identity, public_key: key.public_key(), claims, issued };
    let certificate = keyring.signer().unwrap().sign(&request).unwrap();
    let bundle = CredentialBundle { certificate, keyring: keyring.clone(), signed_epoch: None };
    Credentials::install(dir, &key, &bundle).unwrap()
}

/// Sends an empty request to any method.
pub(crate) async fn call(caller: Caller, method: &str) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(caller);
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = format!("/{method}").parse().unwrap();
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let response = client.streaming(Request::new(tokio_stream::iter([()])), path, codec);
    tokio::time::timeout(DEADLINE, response).await.unwrap().map(drop)
}

/// Fetches the value of an attempt's only secret.
pub(crate) async fn secret_of(channel: Channel, attempt: u64) -> Result<String, Status> {
    let reply =
        AgentsClient::new(channel).secrets(agent::SecretsRequest { attempt, ..Default::default() }).await?;
    Ok(reply.into_inner().secrets.remove(0).value)
}

pub(crate) fn error_code<T: std::fmt::Debug>(result: Result<T, Status>) -> ErrorCode {
    let status = result.unwrap_err();
    status::from_status(&status).unwrap_or_else(|| panic!("{status}")).error()
}

pub(crate) async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, polling).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}
