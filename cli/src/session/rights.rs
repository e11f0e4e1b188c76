//! Tells whether the caller may make a request that a command does not depend on.
//!
//! The servers count, log and audit each request that they deny, and operators alert on those. A permitted command
//! therefore asks first instead of trying. If the servers do not answer, the optional request is left out.

use berth_client::Client;
use berth_client::api::Role;

/// Returns true if the caller may read nodes, pools and servers.
pub(crate) async fn can_view_cluster(client: &Client) -> bool {
    client.who_am_i().await.is_ok_and(|caller| caller.tenant.is_empty())
}

/// Returns true if the caller may read a tenant that it has not named itself. The tenant need not exist.
pub(crate) async fn can_view_tenant(client: &Client, name: &str) -> bool {
    let Ok(caller) = client.who_am_i().await else { return false };
    if caller.tenant.is_empty() || caller.tenant == name {
        return true;
    }

    let visible = client.tenants().collect().await.unwrap_or_default();
    visible.iter().any(|tenant| tenant.name == name)
}

/// Returns true if the caller may list tokens.
pub(crate) async fn can_list_tokens(client: &Client) -> bool {
    client.who_am_i().await.is_ok_and(|caller| matches!(caller.role(), Role::Admin | Role::Operator))
}
