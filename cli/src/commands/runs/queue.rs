//! `berth queue`

use clap::Args;
use clap_complete::engine::ArgValueCandidates;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::json;

use crate::commands::completion;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::units;
use crate::session::Session;
use crate::{json, view};

#[derive(Debug, Args)]
pub(crate) struct Queue {
    /// Only list this tenant's queue
    #[arg(long, env = "BERTH_TENANT", add = ArgValueCandidates::new(completion::tenants))]
    tenant: Option<String>,
    /// Maximum number of rows
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

impl Queue {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let limit = self.limit as usize;
        if let Some(tenant) = &self.tenant {
            // Fail on a misspelled tenant instead of showing an empty queue.
            client.tenant(tenant).await?;
        }

        // One extra row shows whether the limit hides any.
        let mut steps: Vec<_> = client.queue(self.tenant).take(limit + 1).try_collect().await?;
        let has_more = steps.len() > limit;
        steps.truncate(limit);

        let json = || json!({ "steps": json::render_all(&steps), "more": has_more });
        let text = || {
            if steps.is_empty() {
                "no tasks are queued\n".to_owned()
            } else {
                view::why::queue(&steps, units::now_ms())
            }
        };
        session.output.data(text, json)?;
        if has_more {
            session.output.info("more tasks are queued; use `--limit` or `--tenant` to see them");
        }
        Ok(Exit::Ok)
    }
}
