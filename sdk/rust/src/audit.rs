//! Who has done what.

use berth_proto::v1::audit_client::AuditClient;
use berth_proto::v1::{DeedView, ListDeedsRequest};

use crate::client::{Client, call};
use crate::pages::Pages;

impl Client {
    /// What people and programs have done since an instant, in milliseconds since the Unix epoch. The newest comes first. An
    /// empty `tenant` stands for all that the caller sees.
    pub fn deeds(&self, tenant: &str, since_ms: u64) -> Pages<DeedView> {
        Pages::new(self, tenant.to_owned(), move |client, tenant, page_token| async move {
            let stale_ok = client.stale_ok();
            let request = ListDeedsRequest { tenant, since_ms, page_size: 0, page_token, stale_ok };
            let reply = client.read(call!(AuditClient::list, request)).await?;
            Ok((reply.deeds, reply.next_page_token))
        })
    }
}
