//! Variables: a tenant's settings that are no secret. A spec reads one as `${vars.NAME}`.

use berth_api::v1::variables_client::VariablesClient;
use berth_api::v1::{DeleteVariableRequest, ListVariablesRequest, SetVariableRequest, VariableView};

use crate::client::idempotency_key::IdempotencyKey;
use crate::client::pagination::Pages;
use crate::client::{Client, call};
use crate::error::Error;

/// A change to a variable. A field that is `None` stays as it is.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VariableUpdate {
    /// At most 16 KiB. Required for a new variable.
    pub value: Option<String>,
    /// Whether the tenant's descendants inherit the variable. A new one is not shared by default.
    pub shared: Option<bool>,
    /// Stops sharing even if descendants use the variable.
    pub force: bool,
}

impl VariableUpdate {
    /// Changes only the value.
    pub fn value(value: impl Into<String>) -> VariableUpdate {
        VariableUpdate { value: Some(value.into()), ..VariableUpdate::default() }
    }
}

impl Client {
    /// Creates or changes a variable. Runs that exist keep the value with which they were created.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the name or the value is invalid. Without `force`, fails to stop sharing a variable
    /// that descendants use.
    pub async fn set_variable(&self, tenant: &str, name: &str, update: VariableUpdate) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let VariableUpdate { value, shared, force } = update;
        let request = SetVariableRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            value,
            shared,
            force,
            idempotency_key: key.wire(),
        };
        self.write(key, call!(VariablesClient::set, request)).await.map(drop)
    }

    /// Returns the variable that a name means in a tenant: its own, or one that it inherits.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if there is none.
    pub async fn variable(&self, tenant: &str, name: &str) -> Result<VariableView, Error> {
        let request = ListVariablesRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            stale_ok: self.stale_ok(),
            ..ListVariablesRequest::default()
        };
        let reply = self.read(call!(VariablesClient::list, request)).await?;
        let found = reply.variables.into_iter().find(|variable| variable.name == name);
        found.ok_or(Error::Malformed { what: "the variable" })
    }

    /// Lists a tenant's own and inherited variables, or those of all visible tenants if `tenant` is empty.
    pub fn variables(&self, tenant: &str) -> Pages<VariableView> {
        Pages::new(self, tenant.to_owned(), |client, tenant, page_token| async move {
            let stale_ok = client.stale_ok();
            let request =
                ListVariablesRequest { tenant, page_token, stale_ok, ..ListVariablesRequest::default() };
            let reply = client.read(call!(VariablesClient::list, request)).await?;
            Ok((reply.variables, reply.next_page_token))
        })
    }

    /// Deletes a variable.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if the tenant has no such variable of its own. Without `force`, fails while a job or a
    /// notification rule of the tenant or its descendants uses it.
    pub async fn delete_variable(&self, tenant: &str, name: &str, force: bool) -> Result<(), Error> {
        let key = IdempotencyKey::random();
        let request = DeleteVariableRequest {
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            idempotency_key: key.wire(),
            force,
        };
        self.write(key, call!(VariablesClient::delete, request)).await.map(drop)
    }
}
