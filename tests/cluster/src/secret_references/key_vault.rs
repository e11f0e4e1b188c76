//! References to Azure Key Vault, against a stand-in for it and for the services that issue its tokens.
//!
//! The responses are those of <https://learn.microsoft.com/rest/api/keyvault/secrets/get-secret/get-secret>.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::routing::{get, post};
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_test_support::Capability;
use serde_json::json;
use tokio::net::TcpListener;

use super::{check_fails, check_resolves, set};
use crate::harness::cluster::with_cluster;
use crate::harness::secure_cluster::SecureServer;

const TOKEN: &str = "token-for-the-vault";
const CLIENT_SECRET: &str = "client-secret-of-the-test";

type Reply = (StatusCode, String);

fn fields(form: &str) -> HashMap<&str, &str> {
    form.split('&').filter_map(|pair| pair.split_once('=')).collect()
}

fn issue(is_valid: bool) -> Reply {
    if !is_valid {
        return (StatusCode::BAD_REQUEST, json!({ "error": "invalid_client" }).to_string());
    }
    let token = json!({ "access_token": TOKEN, "token_type": "Bearer", "expires_in": 3600 });
    (StatusCode::OK, token.to_string())
}

async fn client_credentials(form: String) -> Reply {
    let form = fields(&form);
    issue(
        form["scope"] == "https%3A%2F%2Fvault.azure.net%2F.default" && form["client_secret"] == CLIENT_SECRET,
    )
}

async fn managed_identity(uri: Uri) -> Reply {
    if fields(uri.query().unwrap_or_default())["resource"] != "https%3A%2F%2Fvault.azure.net" {
        return issue(false);
    }
    (StatusCode::OK, json!({ "access_token": TOKEN, "expires_on": "4102444800" }).to_string())
}

/// A search index whose API key is in the vault.
async fn search_index(headers: HeaderMap) -> Reply {
    if headers.get("authorization").is_none_or(|value| value != "ApiKey latest-in-key-vault") {
        return (StatusCode::UNAUTHORIZED, String::new());
    }
    (StatusCode::OK, json!({ "version": { "number": "9.0.0" } }).to_string())
}

/// Throttles as many requests as `throttled` says.
async fn get_secret(State(throttled): State<Arc<AtomicU32>>, uri: Uri, headers: HeaderMap) -> Reply {
    let error =
        |status, code: &str| (status, json!({ "error": { "code": code, "message": "" } }).to_string());
    if headers.get("authorization").is_none_or(|value| *value != format!("Bearer {TOKEN}")) {
        return error(StatusCode::UNAUTHORIZED, "Unauthorized");
    }
    if uri.query() != Some("api-version=7.4") {
        return error(StatusCode::BAD_REQUEST, "BadParameter");
    }
    if throttled.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
        return error(StatusCode::TOO_MANY_REQUESTS, "Throttled");
    }

    let value = match uri.path() {
        "/secrets/db" => "latest-in-key-vault",
        "/secrets/db/4387e9f3" => r#"{"password": "field-in-key-vault"}"#,
        "/secrets/disabled" => return error(StatusCode::FORBIDDEN, "Forbidden"),
        _ => return error(StatusCode::NOT_FOUND, "SecretNotFound"),
    };
    (
        StatusCode::OK,
        json!({ "value": value, "id": uri.path(), "attributes": { "enabled": true } }).to_string(),
    )
}

#[test]
fn reads_with_a_client_secret_and_with_a_node_identity() {
    with_cluster(0, async |cluster| {
        let throttled = Arc::new(AtomicU32::new(0));
        let routes = Router::new()
            .route("/entra/oauth2/v2.0/token", post(client_credentials))
            .route("/identity", get(managed_identity))
            .nest_service("/search", get(search_index))
            .fallback(get_secret)
            .with_state(Arc::clone(&throttled));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let tasks = Tasks::new();
        tasks.spawn_until_stop("key-vault", OnFailure::Log, async move {
            axum::serve(listener, routes).await.expect("the server runs until it is dropped");
        });

        let secure = SecureServer::start(cluster).await?;
        let identities = format!(
            "[{{ name = 'secrets', tenants = ['default'], kind = 'keyvault', auth = 'managed-identity', \
             authority = 'http://{address}/identity' }}]"
        );
        let policy =
            [("BERTH_POLICY_SECRET_STORES", &*address.to_string()), ("BERTH_POLICY_IDENTITIES", &identities)];
        let _node = secure.node_with("a", &policy).await?;

        let flags = format!(
            "connection set corp --kind keyvault --endpoint http://{address} --authority http://{address} \
             --tenant-id entra --client-id etl"
        );
        set(&secure, &flags, CLIENT_SECRET)?;
        set(&secure, "connection test corp --host-network", "")?;
        throttled.store(2, SeqCst);
        check_resolves(&secure, "keyvault://corp/db", "latest-in-key-vault")?;
        check_fails(&secure, "keyvault://corp/disabled", "permission denied")?;
        check_fails(&secure, "keyvault://corp/none", "no such secret")?;
        check_fails(&secure, "keyvault://corp/db#password", "not a JSON object")?;

        set(&secure, &flags, "wrong-client-secret")?;
        check_fails(&secure, "keyvault://corp/db", "invalid_client")?;

        // The identity of the machine belongs to no tenant.
        set(
            &secure,
            &format!("connection set corp --auth managed-identity --authority http://{address}/identity"),
            "",
        )?;
        check_fails(&secure, "keyvault://corp/db", "belongs to no tenant")?;

        set(&secure, "connection set corp --auth node --identity secrets", "")?;
        check_resolves(&secure, "keyvault://corp/db/4387e9f3#password", "field-in-key-vault")?;
        set(&secure, "connection test corp --host-network", "")?;

        // A child uses a shared connection whose credential is a reference, although it has no such identity.
        if !Capability::Sandboxes.require() {
            return Ok(());
        }
        set(&secure, "tenant apply default--kid", "")?;
        let flags =
            format!("--kind es --endpoint http://{address}/search --shared --from keyvault://corp/db");
        set(&secure, &format!("connection set index {flags}"), "")?;
        set(&secure, "connection test index --host-network --tenant default--kid", "")
    });
}
