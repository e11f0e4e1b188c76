//! Signs in through the SDK, a real server and `oidc-provider`. `cargo xtask test web` installs the provider.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::{env, fs};

use berth_client::{Client, Error, SsoRedirect, time};
use berth_daemon::metrics::{Health, Registry};
use berth_daemon::tasks::Tasks;
use berth_oidc::Provider;
use berth_scheduler::auth::Role;
use berth_scheduler::auth::sso::{self, GroupRule, IdentityProvider as _, Proof};
use berth_scheduler::config::{self, Bootstrap};
use berth_scheduler::server::Server;
use berth_tls::Credentials;
use berth_types::time::Millis;
use openidconnect::url::Url;
use serde_json::{Value, json};
use tempfile::TempDir;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

const REDIRECT_URI: &str = "http://localhost:8000/sso";
const LIFETIME: Millis = Millis(3_600_000);

/// A running `oidc-provider`.
struct Issuer {
    url: String,
    process: Child,
    dir: TempDir,
}

impl Drop for Issuer {
    fn drop(&mut self) {
        // Waiting closes its stdin, which makes it exit.
        let _ = self.process.wait();
    }
}

impl Issuer {
    fn start() -> Issuer {
        assert!(env::var_os("BERTH_TEST_OIDC_PROVIDER").is_some(), "run `cargo xtask setup web`");
        let dir = tempfile::tempdir().unwrap();
        let mut node = Command::new("node");
        node.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/provider.mjs")).arg(dir.path());
        let mut process = node.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.as_mut().unwrap()).lines().map(Result::unwrap);
        let url = lines.find_map(|line| line.strip_prefix("issuer ").map(str::to_owned)).unwrap();
        Issuer { url, process, dir }
    }

    fn config(&self) -> berth_oidc::Config {
        berth_oidc::Config {
            issuer: self.url.clone(),
            client_id: "berth".into(),
            client_secret_file: Some(self.dir.path().join("secret")),
            ca_file: Some(self.dir.path().join("ca.pem")),
            scopes: vec!["profile".into()],
            username_claim: "preferred_username".into(),
            groups_claim: "groups".into(),
        }
    }

    fn agent(&self) -> ureq::Agent {
        let ca = Certificate::from_pem(&fs::read(self.dir.path().join("ca.pem")).unwrap()).unwrap();
        #[expect(deprecated, reason = "the workspace builds no other crypto provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(provider);
        let tls = tls.root_certs(RootCerts::new_with_certs(&[ca])).build();
        ureq::Agent::config_builder().tls_config(tls).max_redirects(0).build().into()
    }

    /// Acts as the browser of `user`, and returns the authorization code.
    fn authorize(&self, url: &str, user: &str) -> String {
        let mut url = Url::parse(&format!("{url}&login_hint={user}")).unwrap();
        let mut cookies = BTreeMap::<String, String>::new();
        while url.scheme() == "https" {
            let header: Vec<_> = cookies.iter().map(|(name, value)| format!("{name}={value}")).collect();
            let response = self.agent().get(url.as_str()).header("cookie", header.join("; ")).call().unwrap();
            for cookie in response.headers().get_all("set-cookie") {
                let (name, value) =
                    cookie.to_str().unwrap().split(';').next().unwrap().split_once('=').unwrap();
                cookies.insert(name.to_owned(), value.to_owned());
            }
            url = url.join(response.headers()["location"].to_str().unwrap()).unwrap();
        }
        url.query_pairs().find(|(name, _)| name == "code").unwrap_or_else(|| panic!("{url}")).1.into_owned()
    }

    /// Returns the proof for a sign-in of `ann`. `tamper` may change the authorization URL.
    fn proof(&self, provider: &Provider, tamper: fn(String) -> String) -> Proof {
        let challenge = provider.begin(REDIRECT_URI).unwrap();
        let code = self.authorize(&tamper(challenge.url), "ann");
        Proof { redirect_uri: REDIRECT_URI.into(), code, verifier: challenge.verifier }
    }

    /// Signs `ann` in while the provider deviates as `provider.mjs` describes. Returns her name, or the error.
    fn sign_in_with(&self, config: berth_oidc::Config, deviations: &Value) -> Result<String, String> {
        fs::write(self.dir.path().join("deviations.json"), deviations.to_string()).unwrap();
        let provider = Provider::new(config).unwrap();
        let user = provider.finish(&self.proof(&provider, |url| url));
        user.map(|user| user.name).map_err(|error| error.to_string())
    }
}

#[test]
fn code_works_once_and_only_for_the_client_that_began_the_sign_in() {
    let issuer = Issuer::start();
    let provider = Provider::new(issuer.config()).unwrap();
    let error = |proof: &Proof| provider.finish(proof).unwrap_err().to_string();
    let proof = issuer.proof(&provider, |url| url);
    let user = provider.finish(&proof).unwrap();
    assert_eq!((&*user.name, user.groups.join(" ")), ("ann@example.org", "staff engineers".to_owned()));
    assert!(error(&proof).contains("invalid_grant"), "{}", error(&proof));

    // PKCE (RFC 7636): a code needs the verifier of its own sign-in, which has 43 to 128 characters.
    let stolen = Proof { code: issuer.proof(&provider, |url| url).code, ..proof };
    assert!(error(&stolen).contains("invalid_grant"));
    for length in [0, 42, 129] {
        let verifier = "a".repeat(length);
        assert!(error(&Proof { verifier, ..issuer.proof(&provider, |url| url) }).contains("code verifier"));
    }
    let other_nonce = issuer.proof(&provider, |url| url.replace("nonce=", "nonce=x"));
    assert!(error(&other_nonce).contains("nonce"));

    // Signing in still works after the provider rotates its keys, and for a client without a secret.
    issuer.agent().get(format!("{}/rotate-keys", issuer.url)).call().unwrap();
    assert_eq!(provider.finish(&issuer.proof(&provider, |url| url)).unwrap(), user);
    let public =
        berth_oidc::Config { client_id: "public".into(), client_secret_file: None, ..issuer.config() };
    let public = Provider::new(public).unwrap();
    assert_eq!(public.finish(&issuer.proof(&public, |url| url)).unwrap(), user);
}

#[test]
fn fields_that_berth_does_not_use_never_fail_a_sign_in() {
    let issuer = Issuer::start();
    let mut cases = vec![
        json!({ "claims": { "updated_at": "2025-12-23T10:59:07.841Z" } }),
        json!({ "claims": { "aud": ["berth", "3831"], "azp": "berth" } }),
        json!({ "metadata": { "userinfo_endpoint": "", "op_tos_uri": 1, "claims_parameter_supported": "yes" } }),
        json!({ "response": { "expires_in": "3599", "scope": ["openid"], "token_type": null } }),
        json!({ "header": { "alg": "HS256" }, "metadata": { "id_token_signing_alg_values_supported": ["HS256"] } }),
    ];

    // Give every other standard claim (Core, sections 2 and 5.1) each type of JSON.
    let unused = "auth_time acr amr at_hash c_hash name given_name family_name middle_name nickname profile picture \
                  website email email_verified gender birthdate zoneinfo locale phone_number phone_number_verified \
                  address updated_at";
    for value in [json!(null), json!(true), json!(1.5), json!("true"), json!([1]), json!({ "a": 1 })] {
        let claims: Value = unused.split(' ').map(|name| (name, value.clone())).collect();
        cases.push(json!({ "claims": claims }));
    }

    for deviations in cases {
        let name = issuer.sign_in_with(issuer.config(), &deviations);
        assert_eq!(name.as_deref(), Ok("ann@example.org"), "{deviations}");
    }

    let only_post =
        json!({ "metadata": { "token_endpoint_auth_methods_supported": ["client_secret_post"] } });
    issuer
        .sign_in_with(berth_oidc::Config { client_id: "post".into(), ..issuer.config() }, &only_post)
        .unwrap();
}

#[test]
fn token_must_be_signed_by_the_provider_for_this_client() {
    let issuer = Issuer::start();
    let allowing = |algorithm: &str| json!({ "id_token_signing_alg_values_supported": ["RS256", algorithm] });
    for (deviations, expected) in [
        (json!({ "claims": { "aud": "other" } }), "must contain `berth`"),
        (json!({ "claims": { "aud": "other", "azp": "berth" } }), "must contain `berth`"),
        (json!({ "claims": { "aud": ["berth", "other"], "azp": "other" } }), "issued to the client `other`"),
        (json!({ "claims": { "azp": "other" } }), "issued to the client `other`"),
        (json!({ "claims": { "aud": ["berth", "other"] } }), "not a trusted audience"),
        (json!({ "claims": { "iss": "https://other.example" } }), "Invalid issuer"),
        (json!({ "claims": { "exp": 1 } }), "expired"),
        (json!({ "claims": { "groups": ["platform"] }, "forged": true }), "Signature verification failed"),
        (
            json!({ "header": { "alg": "none" }, "metadata": allowing("none") }),
            "Signature verification failed",
        ),
        (json!({ "header": { "alg": "HS256" }, "metadata": allowing("ES256") }), "does not list"),
    ] {
        let error = issuer.sign_in_with(issuer.config(), &deviations).unwrap_err();
        assert!(error.contains(expected), "{deviations}: {error}");
    }

    let public =
        berth_oidc::Config { client_id: "public".into(), client_secret_file: None, ..issuer.config() };
    let symmetric = json!({ "header": { "alg": "HS256" }, "metadata": allowing("HS256") });
    assert!(issuer.sign_in_with(public, &symmetric).unwrap_err().contains("public client"));
}

#[test]
fn provider_must_match_its_ca_and_issuer() {
    let issuer = Issuer::start();
    let error = |config| match Provider::new(config) {
        Ok(provider) => provider.begin(REDIRECT_URI).unwrap_err().to_string(),
        Err(error) => error.to_string(),
    };
    let other_ca = issuer.dir.path().join("provider.pem");
    for (config, expected) in [
        (berth_oidc::Config { ca_file: Some(other_ca), ..issuer.config() }, "UnknownIssuer"),
        (berth_oidc::Config { issuer: format!("{}/", issuer.url), ..issuer.config() }, "unexpected issuer"),
        (
            berth_oidc::Config { issuer: issuer.url.replace("https", "http"), ..issuer.config() },
            "use an https://",
        ),
    ] {
        let message = error(config);
        assert!(message.contains(expected), "{message}");
    }
}

fn server_config(issuer: &Issuer) -> config::Config {
    let rule =
        |group: &str, tenant: &str, role| GroupRule { group: group.into(), tenant: tenant.into(), role };
    let rules = vec![rule("platform", "", Role::Operator), rule("engineers", "default", Role::Submitter)];
    let provider = Arc::new(Provider::new(issuer.config()).unwrap());
    config::Config {
        data_dir: issuer.dir.path().join("server"),
        listen: "127.0.0.1:0".parse().unwrap(),
        socket: None,
        advertise: None,
        peer_listen: "127.0.0.1:0".parse().unwrap(),
        insecure: false,
        init_tls: false,
        peer_advertise: None,
        formation: Default::default(),
        grpc_certificate: None,
        bootstrap: Bootstrap::Standalone { cluster: "test".into() },
        leader: Default::default(),
        raft: berth_raft::config::Settings::default(),
        rate_limit: Default::default(),
        channels: None,
        providers: None,
        backup: None,
        ui_url: None,
        sso: Some(sso::Config { provider, rules, token_lifetime: LIFETIME }),
        logs: Default::default(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_decide_access_and_the_audit_log_names_the_user() {
    let issuer = Issuer::start();
    let tasks = Tasks::new();
    let config = server_config(&issuer);
    let keys = config.data_dir.join(config::KEYS);
    let server = Server::start(config, &tasks, &Registry::new(), &Health::new()).await.unwrap();
    while server.log().read(false).await.is_err() {}

    let ca_fingerprint = Some(Credentials::open(&keys).unwrap().unwrap().fingerprint().to_string());
    let servers = berth_client::Config::new([server.address().to_string()]);
    let anonymous = Client::connect(berth_client::Config { ca_fingerprint, ..servers.clone() }).unwrap();

    let sign_in = async |user, tenant: &str| {
        let begun = anonymous.begin_sso(REDIRECT_URI).await?;
        let redirect_uri = REDIRECT_URI.to_owned();
        let code = issuer.authorize(&begun.url, user);
        let redirect =
            SsoRedirect { redirect_uri, code, verifier: begun.verifier, tenant: tenant.to_owned() };
        Client::connect(servers.clone().token(anonymous.finish_sso(redirect).await?.token))
    };

    // Ann is an engineer, so she is a submitter in `default` and has no other access.
    let ann = sign_in("ann", "").await.unwrap();
    let caller = ann.who_am_i().await.unwrap();
    assert_eq!((&*caller.subject, &*caller.tenant), ("sso:ann@example.org", "default"));
    ann.set_secret("default", "db", "value").await.unwrap();
    assert!(matches!(ann.tokens("").await, Err(Error::Denied(_))));
    assert!(matches!(sign_in("ann", "other").await, Err(Error::Token(_))));
    assert!(matches!(sign_in("guest", "").await, Err(Error::Token(_))));

    // Olga is an operator. She sees Ann's token and her own, and Ann's actions, newest first.
    let olga = sign_in("olga", "").await.unwrap();
    let tokens = olga.tokens("").await.unwrap();
    assert_eq!(tokens.len(), 2);
    for token in &tokens {
        assert_eq!(time::timestamp_ms(token.expires_at), time::timestamp_ms(token.created_at) + LIFETIME.0);
    }
    let events = olga.audit_events("default", 0).collect().await.unwrap();
    let events = events.iter().filter(|event| event.by == caller.subject && event.from == "127.0.0.1");
    let actions: Vec<_> =
        events.map(|event| &*event.action).filter(|action| *action != "denied request").collect();
    assert_eq!(actions, ["set secret", "sign in"]);

    // Otherwise, a user could keep access that outlives the revocation of all their logins.
    let login = tokens.iter().find(|token| token.tenant == "default").unwrap();
    let kept = olga.revoke_token("default", &login.name, berth_client::CreatedTokens::Keep).await;
    assert!(matches!(kept, Err(Error::Denied(_))), "{kept:?}");
    tasks.begin_shutdown();
    server.join().await.unwrap();
}

#[tokio::test]
async fn client_does_not_sign_in_to_a_server_that_it_cannot_verify() {
    let client = Client::connect(berth_client::Config::new(["192.0.2.1:7070"])).unwrap();
    assert!(client.begin_sso(REDIRECT_URI).await.unwrap_err().to_string().contains("fingerprint"));
}
