//! The `Secrets` service: sets, lists and deletes tenants' secrets.
//!
//! A value is encrypted here, before it enters the Raft log, and no method returns it. Two other kinds of
//! object are stored as secrets, under reserved name prefixes: *connections* (a data store's endpoint and
//! credentials) and *channels* (destinations for notifications). Lists show a connection's non-secret
//! settings.

use berth_proto::time;
use berth_proto::v1::secrets_server::Secrets;
use berth_proto::v1::{self, ErrorCode};
use berth_state::State;
use berth_transfer_spec::{Store, connection};
use berth_types::assignment::SECRET_VALUE_BYTES_MAX;
use berth_types::command::Command;
use berth_types::job_spec::{CHANNEL_PREFIX, CONNECTION_PREFIX};
use berth_types::model::Secret;
use berth_types::name::NameKind;
use tonic::{Request, Response, Status};

use crate::api::authorize::Authorized;
use crate::api::jobs::list::jobs_of;
use crate::api::lineage::facts;
use crate::api::{Api, error_status, invalid, pagination, parse_idempotency_key};
use crate::auth::{Action, Resource};
use crate::notifier::{check_tenant_channel, operator_feature};

/// Maximum number of jobs listed as using a secret.
const USERS_MAX: usize = 10;

/// Returns up to [`USERS_MAX`] of the tenant's jobs that use a secret.
fn users(state: &State, tenant: &str, name: &str) -> Vec<String> {
    let Some(owner) = state.tenant_named(tenant) else { return Vec::new() };
    let uses = jobs_of(state, owner, "").filter(|job| !state.is_template(*job)).filter(|job| {
        let spec = state.spec(state.job(*job).spec);
        let rules = spec.notify.as_ref().unwrap_or(&state.tenant(owner).notify);
        let is_channel = rules.iter().any(|rule| name.strip_prefix(CHANNEL_PREFIX) == Some(&rule.channel));
        is_channel || spec.tasks.iter().any(|task| task.secrets().any(|used| used == name))
    });
    uses.map(|job| state.job(job).name.clone()).take(USERS_MAX).collect()
}

fn current_value(admitted: &Authorized<'_>, state: &State, tenant: &str, name: &str) -> Option<String> {
    let secret = state.tables().secrets().get(&(state.tenant_named(tenant)?, name.to_owned()))?;
    admitted.server.vault.as_ref()?.decrypt(tenant, name, &secret.ciphertext)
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
    let v1::SetSecretRequest { tenant, name, value, idempotency_key: request_key } = request;
    if value.is_empty() || value.len() > SECRET_VALUE_BYTES_MAX || value.contains('\0') {
        return Err(invalid("value", "must be 1 to 65536 bytes, with no NUL bytes"));
    }

    if let Some(channel) = name.strip_prefix(CHANNEL_PREFIX) {
        check_tenant_channel(channel, &value, admitted.may(Action::Operate))
            .map_err(|reason| error_status(ErrorCode::Invalid, reason))?;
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
    if current.as_ref() == Some(&value) {
        return Ok(Response::new(v1::SetSecretReply { index: view.applied.index }));
    }
    drop(view);

    let sealed = vault.encrypt(&tenant, &name, &value, &request_key);

    // The state machine cannot decrypt a connection, so the command carries the two facts that it needs in
    // plaintext: the address of the data store, and whether that is a database.
    let store = facts::changed_store(vault, &tenant, &name, &sealed);
    let is_database = name.starts_with(CONNECTION_PREFIX) && {
        let settings = vault.settings(&tenant, &name, &sealed);
        settings.get("kind").and_then(|kind| Store::from_scheme(kind)).is_some_and(Store::is_database)
    };

    let command = Command::SetSecret { tenant, name, ciphertext: sealed, store, is_database };
    let (index, _) = admitted.write(parse_idempotency_key(&request_key)?, command).await?;

    Ok(Response::new(v1::SetSecretReply { index }))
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
        let v1::SetConnectionRequest { tenant, name, settings, secret, client_key, idempotency_key } =
            request;
        if !NameKind::Object.is_valid(&name) {
            let message = format!("a connection name must have {}", NameKind::Object.rule());
            return Err(error_status(ErrorCode::Invalid, message));
        }

        let value = connection::to_text(&settings, &secret, &client_key)
            .map_err(|error| error_status(ErrorCode::Invalid, error.message))?;
        let name = format!("{CONNECTION_PREFIX}{name}");
        store_secret(&admitted, v1::SetSecretRequest { tenant, name, value, idempotency_key }).await
    }

    async fn list_connection_kinds(
        &self,
        request: Request<v1::ListConnectionKindsRequest>,
    ) -> Result<Response<v1::ListConnectionKindsReply>, Status> {
        self.auth.admit(request, |_| Resource::Visible)?;
        let kinds = Store::SCHEMES.map(|(name, store)| connection_kind(name, store));
        let settings = connection::SETTINGS.map(|setting| v1::ConnectionSetting {
            name: setting.name.to_owned(),
            description: setting.help.to_owned(),
            pem: setting.is_pem_file,
        });
        Ok(Response::new(v1::ListConnectionKindsReply { kinds: kinds.into(), settings: settings.into() }))
    }

    async fn list(
        &self,
        request: Request<v1::ListSecretsRequest>,
    ) -> Result<Response<v1::ListSecretsReply>, Status> {
        let (admitted, request) = self.auth.admit(request, |request| Resource::within(&request.tenant))?;
        let view = admitted.read(request.stale_ok).await?;

        let secrets = view.state.tables().secrets().iter().map(|((tenant, name), secret)| {
            (view.state.tenant(*tenant).name.as_str(), name.as_str(), secret)
        });
        let settings = |tenant: &str, name: &str, secret: &Secret| match &admitted.server.vault {
            Some(vault) if name.starts_with(CONNECTION_PREFIX) => {
                vault.settings(tenant, name, &secret.ciphertext)
            }
            Some(_) | None => Default::default(),
        };

        let (secrets, next_page_token) = pagination::by_tenant_and_name(
            secrets.filter(|(tenant, ..)| admitted.scope().includes(tenant)),
            pagination::size(request.page_size),
            &request.page_token,
            |tenant, name, secret| v1::SecretView {
                tenant: tenant.to_owned(),
                name: name.to_owned(),
                version: secret.version,
                changed_at: Some(time::timestamp(secret.changed.0)),
                by: secret.by.clone(),
                settings: settings(tenant, name, secret),
            },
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

        let users = users(&view.state, &request.tenant, &request.name);
        drop(view);
        if !users.is_empty() && !request.force {
            let message = format!(
                "the secret is used by these jobs: {}; pass --force to delete it anyway",
                users.join(", ")
            );
            return Err(error_status(ErrorCode::JobBusy, message));
        }

        let command = Command::DeleteSecret { tenant: request.tenant, name: request.name };
        let (index, _) = admitted.write(parse_idempotency_key(&request.idempotency_key)?, command).await?;
        Ok(Response::new(v1::DeleteSecretReply { index }))
    }
}
