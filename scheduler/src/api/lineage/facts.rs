//! Resolves the names in a spec's data declarations: time zones, and the stores that connections point to.

use std::collections::{BTreeMap, BTreeSet};

use berth_proto::v1::ErrorCode;
use berth_state::State;
use berth_types::command::ResolvedData;
use berth_types::encoding::Bytes;
use berth_types::job_spec::{CONNECTION_PREFIX, JobSpec, Uri};
use tonic::Status;

use crate::api::error_status;
use crate::auth::vault::Vault;

/// Resolves the time zone and connections in a spec's data declarations. Returns `None` if the spec declares
/// no data.
pub(in crate::api) fn resolve(
    state: &State,
    vault: Option<&Vault>,
    spec: &JobSpec,
) -> Result<Option<ResolvedData>, Status> {
    let Some(data) = &spec.data else { return Ok(None) };
    let offsets = match data.timezone.as_str() {
        "" => Vec::new(),
        zone => berth_calendar::offsets(zone)
            .map_err(|diagnostic| error_status(ErrorCode::Invalid, diagnostic.message))?,
    };

    let connections: BTreeSet<&str> = data.uris().filter_map(Uri::connection).collect();
    let stores = connections.into_iter().filter_map(|connection| {
        let name = format!("{CONNECTION_PREFIX}{connection}");
        let secret = state.tables().secrets().get(&(state.tenant_named(&spec.tenant)?, name.clone()))?;
        let settings = vault?.settings(&spec.tenant, &name, &secret.ciphertext);
        Some((connection.to_owned(), store_address(&settings)?))
    });
    Ok(Some(ResolvedData { offsets, stores: stores.collect() }))
}

/// If a secret holds a connection, returns the address of the data store that its new value points to.
/// It is recorded even without datasets, because the state machine may create an instance that declares one.
pub(in crate::api) fn changed_store(
    vault: &Vault,
    tenant: &str,
    name: &str,
    sealed: &Bytes,
) -> Option<String> {
    if !name.starts_with(CONNECTION_PREFIX) {
        return None;
    }

    store_address(&vault.settings(tenant, name, sealed))
}

/// Returns a store's canonical address, which is the same for all connections to it regardless of name and
/// credentials.
fn store_address(settings: &BTreeMap<String, String>) -> Option<String> {
    const AZURE_SUFFIXES: [&str; 2] = [".blob.core.windows.net", ".table.core.windows.net"];
    let Some(endpoint) = settings.get("endpoint") else {
        // Ignore `account` for S3, where it is only an access key. Bucket names are global.
        return match settings.get("kind")?.as_str() {
            "s3" => Some("aws".to_owned()),
            "gs" => Some("google".to_owned()),
            _ => settings.get("account").cloned(),
        };
    };

    let host =
        endpoint.split_once("://").map_or(&**endpoint, |(_, host)| host).trim_end_matches('/').to_lowercase();
    let is_amazon = settings.get("kind").is_some_and(|kind| kind == "s3") && host.ends_with(".amazonaws.com");
    if is_amazon {
        return Some("aws".to_owned());
    }

    let account = AZURE_SUFFIXES.iter().find_map(|suffix| host.strip_suffix(suffix));
    Some(account.unwrap_or(&host).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_to_same_store_share_an_address() {
        let of = |text: &str| {
            let settings = text.split(' ').filter_map(|pair| pair.split_once('='));
            store_address(&settings.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
                .unwrap()
        };
        assert_eq!(of("kind=az account=acme"), of("kind=az endpoint=https://Acme.blob.core.windows.net/"));
        assert_ne!(of("kind=az account=acme"), of("kind=az account=other"));
        assert_eq!(
            of("kind=s3 account=KEY1"),
            of("kind=s3 account=KEY2 endpoint=https://s3.eu-west-1.amazonaws.com")
        );
        assert_ne!(of("kind=s3 account=KEY1"), of("kind=s3 account=KEY1 endpoint=http://minio:9000"));
        assert_eq!(
            of("kind=pg account=ann endpoint=db:5432/crm"),
            of("kind=pg account=bob endpoint=db:5432/crm")
        );
    }
}
