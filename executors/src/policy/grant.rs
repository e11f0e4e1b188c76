//! The one form in which the node policy grants something to tenants (`docs/design/sandbox.md#grants`).
//!
//! ```toml
//! users = [1000, { uid = 0, tenants = ["ops"] }]
//! privileged = { tenants = ["ops"] }
//! ```

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use berth_types::job_spec::Permission;
use berth_types::name::NameKind;
use serde::de::{DeserializeOwned, Error as _};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

const TENANTS: &str = "tenants";

/// Some tenants, without their subtenants, or all tenants if the list has `*`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "BTreeSet<String>")]
pub struct Tenants(BTreeSet<String>);

impl Tenants {
    pub fn all() -> Tenants {
        Tenants::named(&[Permission::ALL_TENANTS])
    }

    pub fn named(names: &[&str]) -> Tenants {
        Tenants(names.iter().map(|name| (*name).to_owned()).collect())
    }

    pub fn is_all(&self) -> bool {
        self.0.contains(Permission::ALL_TENANTS)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn includes(&self, tenant: &str) -> bool {
        self.is_all() || self.0.contains(tenant)
    }

    /// Returns the names, or `None` for all tenants.
    pub fn names(&self) -> Option<&BTreeSet<String>> {
        (!self.is_all()).then_some(&self.0)
    }
}

impl TryFrom<BTreeSet<String>> for Tenants {
    type Error = String;

    fn try_from(names: BTreeSet<String>) -> Result<Tenants, String> {
        match names.iter().find(|name| *name != Permission::ALL_TENANTS && !NameKind::Object.is_valid(name)) {
            Some(name) => {
                Err(format!("`{name}` is not a tenant's name; list names, or \"*\" for all tenants"))
            }
            None => Ok(Tenants(names)),
        }
    }
}

/// Formats the tenants for a node attribute.
impl fmt::Display for Tenants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(String::as_str)).join(","))
    }
}

/// A kind of value that the policy can grant.
pub trait Grantable: Serialize + DeserializeOwned {
    /// The value's key in a table that also has `tenants`.
    const KEY: &'static str;

    /// Returns the tenants that get a value for which the policy names none.
    fn default_tenants() -> Tenants {
        Tenants::all()
    }
}

impl Grantable for u32 {
    const KEY: &'static str = "uid";
}

impl Grantable for String {
    const KEY: &'static str = "name";
}

impl Grantable for PathBuf {
    const KEY: &'static str = "path";
}

impl Grantable for Ipv4Addr {
    const KEY: &'static str = "address";
}

/// An entry of a list in the policy: either a value, or a table with the value and `tenants`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant<T> {
    pub value: T,
    pub tenants: Tenants,
}

impl<T: Grantable> From<T> for Grant<T> {
    fn from(value: T) -> Grant<T> {
        Grant { value, tenants: T::default_tenants() }
    }
}

/// Returns the values that some entries grant to a tenant.
pub(crate) fn granted<'a, T>(grants: &'a [Grant<T>], tenant: &str) -> impl Iterator<Item = &'a T> {
    grants.iter().filter(move |grant| grant.tenants.includes(tenant)).map(|grant| &grant.value)
}

impl<T: Grantable> Serialize for Grant<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.tenants == T::default_tenants() {
            return self.value.serialize(serializer);
        }
        let mut table = serializer.serialize_map(Some(2))?;
        table.serialize_entry(T::KEY, &self.value)?;
        table.serialize_entry(TENANTS, &self.tenants)?;
        table.end()
    }
}

impl<'de, T: Grantable> Deserialize<'de> for Grant<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Grant<T>, D::Error> {
        let mut table = match Value::deserialize(deserializer)? {
            Value::Object(table) => table,
            value => return T::deserialize(value).map(Grant::from).map_err(D::Error::custom),
        };
        let tenants =
            table.remove(TENANTS).map(Tenants::deserialize).transpose().map_err(D::Error::custom)?;
        let value = table.remove(T::KEY);
        // A misspelled `tenants` must not grant the value to everyone.
        if let Some(key) = table.keys().next() {
            return Err(D::Error::custom(format!(
                "unknown key `{key}`; expected `{}` and `{TENANTS}`",
                T::KEY
            )));
        }
        let value = T::deserialize(value.ok_or_else(|| D::Error::missing_field(T::KEY))?);
        Ok(Grant {
            value: value.map_err(D::Error::custom)?,
            tenants: tenants.unwrap_or_else(T::default_tenants),
        })
    }
}

/// A setting that is `false`, `true` for all tenants, or a table with `tenants`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Switch {
    pub tenants: Tenants,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "true, false, or a table with `tenants`")]
struct SwitchTable {
    tenants: Tenants,
}

impl From<bool> for Switch {
    fn from(is_on: bool) -> Switch {
        Switch { tenants: if is_on { Tenants::all() } else { Tenants::default() } }
    }
}

impl Serialize for Switch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.tenants.is_all() || self.tenants.is_empty() {
            serializer.serialize_bool(self.tenants.is_all())
        } else {
            SwitchTable { tenants: self.tenants.clone() }.serialize(serializer)
        }
    }
}

impl<'de> Deserialize<'de> for Switch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Switch, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::Bool(is_on) => Ok(is_on.into()),
            table => {
                Ok(Switch { tenants: SwitchTable::deserialize(table).map_err(D::Error::custom)?.tenants })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[test]
    fn grant_is_for_all_tenants_unless_it_names_some() {
        let written = json!([1000, { "uid": 0, "tenants": ["ops"] }]);
        let users: Vec<Grant<u32>> = from_value(written.clone()).unwrap();
        assert_eq!(Vec::from_iter(granted(&users, "ops")), [&1000, &0]);
        assert_eq!(Vec::from_iter(granted(&users, "web")), [&1000]);
        assert_eq!(to_value(users).unwrap(), written);
    }

    #[test]
    fn mistake_in_a_grant_is_rejected_instead_of_granting_more() {
        for (written, expected) in [
            (json!({ "uid": 0, "tenant": ["ops"] }), "unknown key `tenant`"),
            (json!({ "tenants": ["ops"] }), "missing field `uid`"),
            (json!({ "uid": 0, "tenants": ["ops,*"] }), "is not a tenant's name"),
        ] {
            let error = from_value::<Grant<u32>>(written).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(from_value::<Switch>(json!({ "tenant": ["ops"] })).is_err());
    }

    #[test]
    fn switch_is_on_for_all_some_or_no_tenants() {
        for (written, expected) in [
            (json!(true), [true, true]),
            (json!({ "tenants": ["ops"] }), [true, false]),
            (json!(false), [false, false]),
        ] {
            let switch: Switch = from_value(written.clone()).unwrap();
            assert_eq!(["ops", "web"].map(|tenant| switch.tenants.includes(tenant)), expected);
            assert_eq!(to_value(switch).unwrap(), written);
        }
    }
}
