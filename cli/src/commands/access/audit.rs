//! `berth audit`

use berth_client::api::AuditEventView;
use berth_client::time;
use berth_spec::escape;
use clap::Args;
use futures_util::{StreamExt, TryStreamExt};

use crate::args::timestamp::PastTimestampArg;
use crate::commands::runs::run::parse_count;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::units;
use crate::session::Session;

/// Shows who changed what, when and from which address, with a diff of each change.
#[derive(Debug, Args)]
#[command(
    after_help = "The servers retain about 20,000 audit events in each of four categories: (1) access, \
            tenants, nodes and servers; (2) jobs and secrets; (3) runs; (4) rejected requests."
)]
pub(crate) struct Audit {
    /// Only show events since this timestamp, or within this duration (e.g. 7d)
    #[arg(long, value_name = "TIME")]
    since: Option<PastTimestampArg>,
    /// Only show events for this tenant
    #[arg(long, env = "BERTH_TENANT")]
    tenant: Option<String>,
    /// Show at most the N most recent events [default: 100, or all with --since]
    #[arg(long, value_name = "N", value_parser = parse_count)]
    limit: Option<usize>,
}

impl Audit {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let since = self.since.map_or(0, |since| since.0);
        let limit = self.limit.unwrap_or(if self.since.is_some() { usize::MAX } else { 100 });
        let audit_events = session.client()?.audit_events(self.tenant.as_deref().unwrap_or_default(), since);
        let mut audit_events: Vec<AuditEventView> = audit_events.take(limit).try_collect().await?;
        audit_events.reverse();

        if session.output.is_json() {
            for audit_event in &audit_events {
                session.output.json_line(&json::render(audit_event))?;
            }
            return Ok(Exit::Ok);
        }

        let text: String = audit_events.iter().map(format_event).collect();
        session.output.raw(text.as_bytes())?;
        if audit_events.is_empty() {
            session.output.info("no audit events found");
        }
        Ok(Exit::Ok)
    }
}

/// Formats an event such as `2026-03-01T10:00:00Z ann (10.0.0.7): change job acme/orders`, followed by its
/// diff.
fn format_event(audit_event: &AuditEventView) -> String {
    let from = if audit_event.from.is_empty() { String::new() } else { format!(" ({})", audit_event.from) };
    let object = match (audit_event.tenant.as_str(), audit_event.object.as_str()) {
        (_, "") => String::new(),
        ("", object) => format!(" {object}"),
        // The event is about the tenant itself, so print its name only once.
        (tenant, object) if tenant == object && audit_event.action.ends_with("tenant") => {
            format!(" {tenant}")
        }
        (tenant, object) => format!(" {tenant}/{object}"),
    };

    let head = format!(
        "{} {}{from}: {}{object}",
        units::timestamp(time::timestamp_ms(audit_event.time)),
        audit_event.by,
        audit_event.action
    );
    let difference = audit_event.diff.iter().map(|line| format!("    {}\n", escape(line)));
    format!("{}\n{}", escape(&head), difference.collect::<String>())
}
