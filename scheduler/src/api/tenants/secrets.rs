//! The `Secrets` service: sets, lists and deletes tenants' secrets.
//!
//! A value is encrypted here, before it enters the Raft log, and no method returns it. Two other kinds of
//! object are stored as secrets, under reserved name prefixes: *connections* (a data store's endpoint and
//! credentials) and *channels* (destinations for notifications). Lists show a connection's non-secret
//! settings.

use std::collections::{BTreeMap, BTreeSet};

use berth_proto::time;
use berth_proto::v1::secrets_server::Secrets;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_transfer_spec::{Store, connection};
use berth_types::assignment::SECRET_VALUE_BYTES_MAX;
use berth_types::command::Command;
use berth_types::id::TenantHandle;
use berth_types::job_spec::{CHANNEL_PREFIX, CONNECTION_PREFIX};
use berth_types::model::Secret;
use berth_types::name::NameKind;
use tonic::{Request, Response, Status};

use crate::api::authorize::Authorized;
use crate::api::lineage::facts;
use crate::api::{Api, error_status, invalid, pagination, parse_idempotency_key};
use crate::auth::{Action, Resource};
use crate::notifier::{channel_settings, check_tenant_channel, operator_feature};

mod rules;
mod users;

fn stored<'a>(state: &'a State, tenant: &str, name: &str) -> Option<&'a Secret> {
    state.tables().secrets().get(&(state.tenant_named(tenant)?, name.to_owned()))
}

fn current_value(admitted: &Authorized<'_>, state: &State, tenant: &str, name: &str) -> Option<String> {
    admitted.server.vault.as_ref()?.decrypt(tenant, name, &stored(state, tenant, name)?.ciphertext)
}

/// Checks that the caller could have set a secret's current value, and so may replace or delete it.
fn check_may_change(admitted: &Authorized<'_>, name: &str, current: Option<&str>) -> Result<(), Status> {
    let Some((channel, definition)) = name.strip_prefix(CHANNEL_PREFIX).zip(current) else { return Ok(()) };
    match operator_feature(definition) {
        Some(feature) if !admitted.may(Action::Operate) => {
            let message =
                format!("cannot change or delete channel `{channel}`: {feature} requires the role operator");
            Err(error_status(ErrorCode::Denied, message))
        }
        Some(_) | None => Ok(()),
    }
}

async fn store_secret(
    admitted: &Authorized<'_>,
    request: v1::SetSecretRequest,
) -> Result<Response<v1::SetSecretReply>, Status> {
    admitted.require_encryption()?;
    let v1::SetSecretRequest { tenant, name, value, idempotency_key: request_key, shared, source, force } =
        request;
    let source = Some(source).filter(|source| !source.is_empty());
    if (value.is_empty() && source.is_none()) || value.len() > SECRET_VALUE_BYTES_MAX || value.contains('\0')
    {
        return Err(invalid("value", "must be 1 to 65536 bytes, with no NUL bytes"));
    }

    let refused = |reason| error_status(ErrorCode::Invalid, reason);
    let reference = source.as_ref().map(|source| rules::check_reference(&name, &value, source)).transpose();
    let reference = reference.map_err(refused)?;
    if shared {
        rules::check_shared(&name, &value).map_err(refused)?;
    }

    if let Some(channel) = name.strip_prefix(CHANNEL_PREFIX) {
        check_tenant_channel(channel, &value, admitted.may(Action::Operate)).map_err(refused)?;
    }

    let Some(vault) = &admitted.server.vault else {
        let message = "cannot store secrets: this cluster was started without TLS certificates; see \
             docs/guides/access-control.md to add them";
        return Err(error_status(ErrorCode::Membership, message));
    };

    // Deployment scripts set every secret each time. A new version would displace a value that is still masked.
    let view = admitted.read(false).await?;
    let current = current_value(admitted, &view.state, &tenant, &name);
    check_may_change(admitted, &name, current.as_deref())?;
    let existing = stored(&view.state, &tenant, &name);
    if current.as_ref() == Some(&value)
        && existing.is_some_and(|it| it.shared == shared && it.source == source)
    {
        return Ok(Response::new(v1::SetSecretReply { index: view.applied.index }));
    }

    if let Some(reference) = reference {
        let store =
            vault.value(&view.state, &tenant, &format!("{CONNECTION_PREFIX}{}", reference.connection));
        rules::check_store(&tenant, &reference, store.as_deref()).map_err(refused)?;
    }
    if !shared && !force && existing.is_some_and(|it| it.shared) {
        let users = users::in_descendants(&view.state, &tenant, &name).join(", ");
        if !users.is_empty() {
            let message = format!(
                "`{name}` is shared, and used by these jobs: {users}; keep sharing it, or pass --force"
            );
            return Err(error_status(ErrorCode::JobBusy, message));
        }
    }
    drop(view);

    let sealed = vault.encrypt(&tenant, &name, &value, &request_key);

    // The state machine cannot decrypt a connection, so the command carries the two facts that it needs in
    // plaintext: the address of the data store, and whether that is a database.
    let mut store = facts::changed_store(vault, &tenant, &name, &sealed);
    if shared && let Some(connection) = name.strip_prefix(CONNECTION_PREFIX) {
        // Descendants that use the connection must agree on an address, even if its settings have none.
        store.get_or_insert_with(|| format!("{connection}.{tenant}"));
    }
    let is_database = name.starts_with(CONNECTION_PREFIX) && {
        let settings = vault.settings(&tenant, &name, &sealed);
        settings.get("kind").and_then(|kind| Store::from_scheme(kind)).is_some_and(Store::is_database)
    };

    let command = Command::SetSecret { tenant, name, ciphertext: sealed, store, is_database, shared, source };
    let (index, _) = admitted.write(parse_idempotency_key(&request_key)?, command).await?;

    Ok(Response::new(v1::SetSecretReply { index }))
}

/// A secret in a tenant's list.
#[derive(Clone, Copy)]
struct Listed<'a> {
    secret: &'a Secret,
    /// The ancestor that owns it.
    inherited_from: Option<&'a str>,
}

/// Returns the connections and channels that a tenant inherits, by name.
fn inherited(state: &State, tenant: TenantHandle) -> impl Iterator<Item = (&str, Listed<'_>)> {
    let shared = state.tables().secrets().iter().filter(|(_, secret)| secret.shared);
    let ancestors =
        BTreeSet::from_iter(state.index().quotas.path(tenant).skip(1).map(|(ancestor, _)| ancestor));
    shared.filter_map(move |((owner, name), secret)| {
        let is_meant = ancestors.contains(owner) && state.secret_for(tenant, name)?.0 == *owner;
        is_meant.then(|| (name.as_str(), Listed { secret, inherited_from: Some(&state.tenant(*owner).name) }))
    })
}

fn render(admitted: &Authorized<'_>, tenant: &str, name: &str, listed: &Listed<'_>) -> v1::SecretView {
    let Listed { secret, inherited_from } = *listed;
    let owner = inherited_from.unwrap_or(tenant);
    let settings = match &admitted.server.vault {
        Some(vault) if name.starts_with(CONNECTION_PREFIX) => {
            let mut settings = vault.settings(owner, name, &secret.ciphertext);
            settings.retain(|name, _| inherited_from.is_none() || name == "kind");
            settings
        }
        Some(vault) if name.starts_with(CHANNEL_PREFIX) => {
            channel_settings(&vault.decrypt(owner, name, &secret.ciphertext).unwrap_or_default())
        }
        Some(_) | None => BTreeMap::new(),
    };

    // The owner's users and the layout of its store of secrets are not a descendant's business.
    let own = inherited_from.is_none().then_some(secret);
    v1::SecretView {
        tenant: tenant.to_owned(),
        name: name.to_owned(),
        version: secret.version,
        changed_at: Some(time::timestamp(secret.changed.0)),
        by: own.map(|secret| secret.by.clone()).unwrap_or_default(),
        settings,
        shared: secret.shared,
        source: own.and_then(|secret| secret.source.clone()).unwrap_or_default(),
        inherited_from: inherited_from.unwrap_or_default().to_owned(),
    }
}

fn connection_kind(name: &str, store: Store) -> v1::ConnectionKind {
    // A task cannot use the identity of the machine directly.
    let usable = connection::providers(store).filter(|(auth, _)| !auth.is_ambient());
    let providers = usable.map(|(auth, settings)| v1::CredentialProvider {
        name: auth.name().to_owned(),
        settings: settings.into_iter().map(str::to_owned).collect(),
        secret: auth.secret().unwrap_or_default().to_owned(),
    });

    v1::ConnectionKind {
        name: name.to_owned(),
        description: store.description().to_owned(),
        providers: providers.collect(),
    }
}

#[tonic::async_trait]
impl Secrets for Api {
    async fn set(
        &self,
        request: Request<v1::SetSecretRequest>,
    ) -> Result<Response<v1::SetSecretReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        store_secret(&admitted, request).await
    }

    async fn set_connection(
        &self,
        request: Request<v1::SetConnectionRequest>,
    ) -> Result<Response<v1::SetSecretReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let v1::SetConnectionRequest {
            tenant,
            name,
            settings,
            secret,
            client_key,
            idempotency_key,
            shared,
            source,
            force,
        } = request;
        if !NameKind::Object.is_valid(&name) {
            let message = format!("a connection name must have {}", NameKind::Object.rule());
            return Err(error_status(ErrorCode::Invalid, message));
        }

        let value = connection::to_text(&settings, &secret, &client_key)
            .map_err(|error| error_status(ErrorCode::Invalid, error.message))?;
        let name = format!("{CONNECTION_PREFIX}{name}");
        store_secret(
            &admitted,
            v1::SetSecretRequest { tenant, name, value, idempotency_key, shared, source, force },
        )
        .await
    }

    async fn list_connection_kinds(
        &self,
        request: Request<v1::ListConnectionKindsRequest>,
    ) -> Result<Response<v1::ListConnectionKindsReply>, Status> {
        self.auth.admit(request, |_| Resource::Visible)?;
        let kinds = Store::kinds().map(|(name, store)| connection_kind(name, store));
        let settings = connection::SETTINGS.map(|setting| v1::ConnectionSetting {
            name: setting.name.to_owned(),
            description: setting.help.to_owned(),
            pem: setting.is_pem_file,
        });
        Ok(Response::new(v1::ListConnectionKindsReply { kinds: kinds.collect(), settings: settings.into() }))
    }

    async fn list(
        &self,
        request: Request<v1::ListSecretsRequest>,
    ) -> Result<Response<v1::ListSecretsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;

        if request.inherited && request.tenant.is_empty() {
            return Err(invalid("tenant", "must be set if `inherited` is"));
        }

        let state = &view.state;
        let own = state.tables().secrets().iter().map(|((tenant, name), secret)| {
            (state.tenant(*tenant).name.as_str(), name.as_str(), Listed { secret, inherited_from: None })
        });
        let heir = state.tenant_named(&request.tenant).filter(|_| request.inherited);
        let of_ancestors = heir.into_iter().flat_map(|tenant| inherited(state, tenant));
        let secrets = own.chain(of_ancestors.map(|(name, listed)| (request.tenant.as_str(), name, listed)));

        let (secrets, next_page_token) = pagination::by_tenant_and_name(
            secrets.filter(|(tenant, ..)| admitted.scope().includes(tenant)),
            pagination::size(request.page_size),
            &request.page_token,
            |tenant, name, listed| render(&admitted, tenant, name, listed),
        )?;
        Ok(Response::new(v1::ListSecretsReply { secrets, next_page_token, as_of_index: view.applied.index }))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteSecretRequest>,
    ) -> Result<Response<v1::DeleteSecretReply>, Status> {
        let (admitted, request) = self.auth.admit_in_tenant(request, |request| &mut request.tenant)?;
        let view = admitted.read(false).await?;
        let current = current_value(&admitted, &view.state, &request.tenant, &request.name);
        check_may_change(&admitted, &request.name, current.as_deref())?;

        let in_use = users::describe(&view.state, &request.tenant, &request.name);
        drop(view);
        if let Some(users) = in_use.filter(|_| !request.force) {
            let message = format!("the secret is used by {users}; pass --force to delete it anyway");
            return Err(error_status(ErrorCode::JobBusy, message));
        }

        let command = Command::DeleteSecret { tenant: request.tenant, name: request.name };
        let (index, _) = admitted.write(parse_idempotency_key(&request.idempotency_key)?, command).await?;
        Ok(Response::new(v1::DeleteSecretReply { index }))
    }
}
