//! `berth operator standby promote` and `berth operator standby fence-after`
//!
//! A *standby* is a non-voting server at a second site. After the loss of the active site, `promote`:
//!
//! 1. Finds the standby with the longest log, and shows what may be lost or run twice.
//! 2. After a confirmation, has that standby restart as the only server of a cluster whose scheduling is
//!    paused.
//! 3. Waits for the nodes to report the tasks that they ran, and then resumes scheduling.
//!
//! If the command is repeated after the second step, it continues with the third. `fence-after` guards
//! against a split brain: it makes the active site stop serving once it has not heard from any standby for a
//! given time.

use std::time::{Duration, Instant};

use berth_client::api::{PlanPromotionReply, StandbysReply};
use berth_client::{Client, Error, time};
use berth_types::time::Millis;
use clap::Args;
use serde_json::json;
use tokio::time::sleep;

use super::resume::{self, Resume};
use crate::args::duration::DurationArg;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::json;
use crate::output::Format;
use crate::output::terminal::confirm;
use crate::session::Session;

/// The time that a standby gets to rewrite its state and start again.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct FenceAfter {
    /// From 5s to 1d
    #[arg(value_name = "DURATION", required_unless_present = "off")]
    duration: Option<DurationArg>,
    /// Keep serving without the standbys
    #[arg(long, conflicts_with = "duration")]
    off: bool,
}

impl FenceAfter {
    pub(super) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        let duration = if self.off { None } else { self.duration };
        client.set_fence_after(duration.map(DurationArg::get)).await?;

        let text = match duration {
            Some(duration) => format!("the cluster stops serving if no standby responds for {duration}\n"),
            None => "the cluster keeps serving without its standbys\n".to_owned(),
        };
        let json = || json!({ "fence_after_ms": duration.map(|duration| duration.millis().0) });
        session.output.data(|| text, json)
    }
}

#[derive(Debug, Args)]
pub(crate) struct Promote {
    #[command(flatten)]
    resume: Resume,
    /// Proceed even if other standbys do not respond; they must stay down
    #[arg(long)]
    without_unreachable: bool,
    /// Maximum time to wait for the nodes to report their tasks
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    wait_for_nodes: DurationArg,
}

impl Promote {
    pub(super) async fn run(self, session: &Session, client: &Client) -> Result<Exit, Failure> {
        // Planning uses a timeout of several minutes. Make a quick request first, to fail early if no server
        // responds.
        client.with_stale_reads().members().await?;
        let plan = resume::for_forecasts(client)?.plan_promotion(self.resume.catch_up).await?;

        if !plan.promoted {
            let site = client.with_stale_reads().standbys().await?;
            warn_of_risks(session, &plan, &site);
            if self.resume.dry_run {
                return session.output.data(|| render(&plan), || json::render(&plan));
            }

            if session.output.format == Format::Table {
                session.output.raw(format!("{}\n", render(&plan)).as_bytes())?;
            }
            confirm(
                "All other servers will stop, and can only rejoin with empty data directories. Promote?",
                self.resume.yes,
            )?;

            self.promote(client, plan.member_id).await?;
            for other in site.standbys.iter().filter(|other| other.id != plan.member_id) {
                session.output.warn(&format!(
                    "check that server {} at {} exits; the other site can keep serving for `fence_after` after that",
                    other.id, other.address
                ));
            }
            session.output.info(&format!("promoted standby {}; waiting for the nodes", plan.member_id));
        }

        if self.resume.dry_run {
            return self.resume.run(session, client).await;
        }

        // Give the nodes time to report their tasks, so that those do not run a second time.
        let started = Instant::now();
        let forecasts = resume::for_forecasts(client)?;
        while started.elapsed() < self.wait_for_nodes.get() {
            match forecasts.plan_resume(self.resume.catch_up).await {
                Ok(forecast) if forecast.disconnected_nodes.is_empty() => break,
                Err(error) if !error.is_retryable() => return Err(error.into()),
                Ok(_) | Err(_) => {}
            }
            sleep(POLL_INTERVAL).await;
        }

        let exit = self.resume.run(session, client).await?;
        let advice = "the cluster now has one server; start the others with empty data directories; without \
                      `server.secret_file`, each needs a token from `berth operator join-token server`";
        session.output.info(advice);
        Ok(exit)
    }

    /// Promotes the standby and waits until it leads, which a successful `members` call shows. The standby
    /// may restart before it has replied, so the request is repeated. That is safe, because it is idempotent.
    async fn promote(&self, standby: &Client, member: u64) -> Result<(), Failure> {
        let started = Instant::now();
        loop {
            let attempt = async {
                standby.promote_standby(member, self.without_unreachable).await?;
                standby.members().await
            };
            match attempt.await {
                Ok(_) => return Ok(()),
                Err(Error::Unreachable { .. } | Error::NoLeader { .. })
                    if started.elapsed() < RESTART_TIMEOUT =>
                {
                    sleep(POLL_INTERVAL).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

fn warn_of_risks(session: &Session, plan: &PlanPromotionReply, site: &StandbysReply) {
    let own = site.standbys.iter().find(|standby| standby.id == plan.member_id);
    let blobs = match own.and_then(|own| own.blob_lag.map(time::duration_ms)) {
        Some(lag) => {
            format!("the uploads and large outputs of the last {}", Millis::from_secs(lag.div_ceil(1_000)))
        }
        None => "some uploads and large outputs".to_owned(),
    };
    session.output.warn(&format!(
        "standby {} may lack {blobs}; keep the other servers' data directories until its metric \
         berth_scheduler_missing_blobs is 0",
        plan.member_id
    ));

    for id in &plan.unreachable_standbys {
        session.output.warn(&format!("standby {id} does not respond, and may have a longer log"));
    }

    let promotion = plan.plan.as_ref().and_then(|forecast| forecast.promotion.as_ref());
    if promotion.is_none_or(|promotion| promotion.fence_after.is_none()) {
        session.output.warn(
            "`fence_after` is not set: if the other site is only cut off, both sites will run the same jobs and \
             elect their own service leaders until they can reach each other",
        );
    }
}

fn render(plan: &PlanPromotionReply) -> String {
    let forecast = plan.plan.as_ref().map(resume::render).unwrap_or_default();
    format!(
        "Standby {} has the longest log. If no node reports its tasks, this will happen:\n\n{forecast}",
        plan.member_id
    )
}
