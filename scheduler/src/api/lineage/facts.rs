//! Resolves the names in declared data: time zones, and the stores of connections.

use std::collections::{BTreeMap, BTreeSet};

use berth_proto::v1::ErrorCode;
use berth_state::State;
use berth_types::command::DataFacts;
use berth_types::job_spec::upload::Bytes;
use berth_types::job_spec::{CONNECTIONS, JobSpec, Uri};
use tonic::Status;

use crate::api::unknown;
use crate::auth::vault::Vault;

/// `None` if the spec declares no data.
pub(in crate::api) fn of(
    state: &State,
    vault: Option<&Vault>,
    spec: &JobSpec,
) -> Result<Option<DataFacts>, Status> {
    let Some(data) = &spec.data else { return Ok(None) };
    let offsets = match data.timezone.as_str() {
        "" => Vec::new(),
        zone => {
            berth_calendar::offsets(zone).map_err(|mistake| unknown(ErrorCode::Invalid, mistake.message))?
        }
    };
    let connections: BTreeSet<&str> = data.uris().filter_map(Uri::connection).collect();
    let stores = connections.into_iter().filter_map(|connection| {
        let name = format!("{CONNECTIONS}{connection}");
        let secret = state.tables().secrets.get(&(state.tenant_named(&spec.tenant)?, name.clone()))?;
        Some((connection.to_owned(), store(&vault?.settings(&spec.tenant, &name, &secret.sealed))?))
    });
    Ok(Some(DataFacts { offsets, stores: stores.collect() }))
}

/// Where the new value of a secret leads, if it is a connection and its tenant declares data.
pub(in crate::api) fn changed_store(
    state: &State,
    vault: &Vault,
    tenant: &str,
    name: &str,
    sealed: &Bytes,
) -> Option<String> {
    state.stages_of(state.tenant_named(tenant)?).next().filter(|_| name.starts_with(CONNECTIONS))?;
    store(&vault.settings(tenant, name, sealed))
}

/// The address of a store. It is the same for all connections that lead there, whatever their names and keys.
fn store(settings: &BTreeMap<String, String>) -> Option<String> {
    const OF_AZURE: [&str; 2] = [".blob.core.windows.net", ".table.core.windows.net"];
    let Some(endpoint) = settings.get("endpoint") else {
        // The account of S3 is a key, and the names of buckets are the same everywhere.
        return if settings.get("kind")? == "s3" {
            Some("aws".to_owned())
        } else {
            settings.get("account").cloned()
        };
    };
    let place = endpoint
        .split_once("://")
        .map_or(&**endpoint, |(_, place)| place)
        .trim_end_matches('/')
        .to_lowercase();
    let is_amazon =
        settings.get("kind").is_some_and(|kind| kind == "s3") && place.ends_with(".amazonaws.com");
    let account = OF_AZURE.iter().find_map(|ending| place.strip_suffix(ending));
    Some(if is_amazon { "aws" } else { account.unwrap_or(&place) }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_to_one_store_have_one_address() {
        let of = |text: &str| {
            let settings = text.split(' ').filter_map(|pair| pair.split_once('='));
            store(&settings.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()).unwrap()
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
