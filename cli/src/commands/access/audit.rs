//! `berth audit`

use berth_client::api::DeedView;
use berth_spec::escape;
use clap::Args;
use futures_util::{StreamExt, TryStreamExt};

use crate::args::timestamp::Past;
use crate::commands::runs::run::count;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::units;
use crate::session::Session;

/// Who has done what, when, from where, and what was different afterwards
#[derive(Debug, Args)]
#[command(
    after_help = "The servers remember the newest 10,000 deeds about access, tenants, nodes and servers, as many about jobs and secrets, and as many about runs."
)]
pub(crate) struct Audit {
    /// Only what was done since this instant, or this time ago, such as 7d
    #[arg(long, value_name = "TIME")]
    since: Option<Past>,
    /// Only what was done to this tenant
    #[arg(long, env = "BERTH_TENANT")]
    tenant: Option<String>,
    /// The most deeds to show: the newest [default: 100, or all with --since]
    #[arg(long, value_name = "N", value_parser = count)]
    limit: Option<usize>,
}

impl Audit {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let since = self.since.map_or(0, |since| since.0);
        let limit = self.limit.unwrap_or(if self.since.is_some() { usize::MAX } else { 100 });
        let deeds = session.client()?.deeds(self.tenant.as_deref().unwrap_or_default(), since);
        let mut deeds: Vec<DeedView> = deeds.take(limit).try_collect().await?;
        deeds.reverse();
        if session.output.is_json() {
            for deed in &deeds {
                session.output.json_line(&json::deed(deed))?;
            }
            return Ok(Exit::Ok);
        }
        session.output.raw(deeds.iter().map(lines).collect::<String>().as_bytes())?;
        if deeds.is_empty() {
            session.output.say("nobody has done anything in this time");
        }
        Ok(Exit::Ok)
    }
}

/// Such as `2026-03-01T10:00:00Z ann (10.0.0.7) change job acme/orders`, and the difference below it.
fn lines(deed: &DeedView) -> String {
    let from = if deed.from.is_empty() { String::new() } else { format!(" ({})", deed.from) };
    let object = match (deed.tenant.as_str(), deed.object.as_str()) {
        (_, "") => String::new(),
        ("", object) => format!(" {object}"),
        // The object is the tenant itself.
        (tenant, object) if tenant == object && deed.action.ends_with("tenant") => format!(" {tenant}"),
        (tenant, object) => format!(" {tenant}/{object}"),
    };
    let head = format!("{} {}{from}: {}{object}", units::instant(deed.at_ms), deed.by, deed.action);
    let difference = deed.difference.iter().map(|line| format!("    {}\n", escape(line)));
    format!("{}\n{}", escape(&head), difference.collect::<String>())
}
