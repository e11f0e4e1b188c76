//! References with which another storage account can read one blob.
//!
//! An account key signs a service SAS (<https://learn.microsoft.com/rest/api/storageservices/create-service-sas>).
//! The signer of `object_store` cannot be used: it signs the percent-encoded name, where Azure expects the name.

use jiff::{SignedDuration, Timestamp};
use percent_encoding::utf8_percent_encode;

use super::account::VERSION;
use super::{Azure, SCHEME};
use crate::access::{AccountKey, Credential};
use crate::error::Error;
use crate::store::files::objects::{IN_PATH, IN_QUERY, Protocol as _};
use crate::store::{Entry, Reference};

/// A signature must be valid until the copy ends. It lasts this long, plus the time that the blob takes at
/// [`SLOWEST_COPY`] bytes per second.
const MIN_VALIDITY: SignedDuration = SignedDuration::from_hours(1);
const SLOWEST_COPY: u64 = 4 << 20;
const MAX_VALIDITY: SignedDuration = SignedDuration::from_hours(6 * 24);
/// How far the service's clock may be behind that of this host.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(15);

impl Azure {
    /// Returns the location of an entry's blob, with a SAS if the connection has one or can create one.
    pub(super) fn reference_to(&self, entry: &Entry) -> Result<Reference, Error> {
        let account = &self.api.account;
        let path = self.blob(entry);
        let credential = account.access().credential()?;
        let query = match &*credential {
            Credential::Sas(token) => format!("?{token}"),
            Credential::AzureKey(key) => format!("?{}", self.create_sas(key, &path, entry.size)),
            _ => String::new(),
        };

        Ok(Reference {
            scheme: SCHEME,
            endpoint: account.endpoint().to_owned(),
            url: format!("{}/{}{query}", account.endpoint(), utf8_percent_encode(&path, IN_PATH)),
            path,
            is_secret: matches!(*credential, Credential::Sas(_)),
            access: Some(account.access().clone()),
        })
    }

    /// Creates a read-only SAS for the blob at `path`, which has `size` bytes.
    fn create_sas(&self, key: &AccountKey, path: &str, size: u64) -> String {
        let now = Timestamp::now();
        let copy_time = SignedDuration::from_secs((size / SLOWEST_COPY).cast_signed());
        let start = format!("{:.0}", now - MAX_CLOCK_SKEW);
        let expiry = format!("{:.0}", now + MAX_VALIDITY.min(MIN_VALIDITY + copy_time));

        // Each optional field that is not set leaves an empty line.
        let resource = format!("/blob/{}/{path}", self.account_name);
        let fields = format!("r\n{start}\n{expiry}\n{resource}\n\n\n\n{VERSION}\nb\n\n\n\n\n\n\n");
        let signature = key.sign(&fields);
        format!(
            "sv={VERSION}&sr=b&sp=r&st={start}&se={expiry}&sig={}",
            utf8_percent_encode(&signature, IN_QUERY)
        )
    }
}
