//! The promotion of a standby while the active site is cut off but still running.
//!
//! Servers 1 to 3 are active in the east, and 4 to 6 are non-voting standbys in the west. `sites.berth` and
//! `sites.json` take the server to run a command on. With `fence-after`, the active site stops starting work
//! when it has not heard from a standby for that long.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use serde_json::json;

use super::{check_tasks_kept_running, start_work, ticks};
use crate::cli::command_line::check_output;
use crate::harness::exit;
use crate::harness::network::address;
use crate::harness::sites::{EAST, Sites, WEST, with_sites};
use crate::harness::waiting::{TIMEOUT, eventually, until};

#[test]
fn promotion_fences_the_former_site_and_repeats_no_scheduled_time() {
    with_sites(async |sites| {
        eventually("the lease", || Ok(sites.berth(1, "operator standby fence-after 5s")?.status.success()))
            .await?;

        // Start the job `long`, and the job `tick`, which is due every second. Both have two tasks.
        start_work(sites, 2).await?;

        // Only a standby can be promoted, and not while the active site responds.
        check_output(&sites.berth(1, "operator standby promote --yes")?, exit::CONFLICT, &["not a standby"])?;
        check_output(
            &sites.berth(4, "operator standby promote --yes")?,
            exit::CONFLICT,
            &["still responds"],
        )?;

        // The standby with the longest log must be chosen. Standby 4 would win a tie, so kill it and let it
        // miss a write.
        sites.servers.remove(&4);
        sites.json(1, "semaphore set replicated 1")?;
        wait_until_lag_covers(sites, Timestamp::now()).await?;
        sites.partition()?;
        let partitioned = Timestamp::now();
        sites.start_server(4, None)?;

        let promoted = until("all standbys to respond", TIMEOUT, async || {
            let is_next = |host: &u32| {
                let preview = sites.json(*host, "operator standby promote --dry-run");
                preview.is_ok_and(|preview| preview["unreachable_standbys"] == json!([]))
            };
            Ok([5, 6].into_iter().find(is_next))
        })
        .await?;
        let redirect = format!("standby {promoted} at {}:7070 is next in line", address(promoted));
        eventually("the standby with a shorter log to refuse", || {
            Ok(String::from_utf8(sites.berth(4, "operator standby promote --yes --dry-run")?.stderr)?
                .contains(&redirect))
        })
        .await?;

        // The promoted server has that write, skips the times that the east may have run, and resumes the
        // schedule.
        let plan = sites.json(promoted, "operator standby promote --yes --force --wait-for-nodes 0s")?;
        let resumed = Timestamp::now();
        ensure!(plan["disconnected_nodes"].to_string().contains(EAST.agent), "{plan}");
        ensure!(plan["pending_runs"].to_string().contains("long"), "{plan}");
        ensure!(plan["promotion"]["skipped"][0]["job"] == "tick", "{plan}");
        check_output(&sites.berth(promoted, "semaphore list")?, exit::OK, &["replicated"])?;
        eventually("a run in the west", || Ok(!ticks_after(sites, resumed)?.is_empty())).await?;

        // After the partition, all other servers learn of the promotion and exit. Both nodes follow the
        // promoted server, and keep their tasks.
        sites.heal()?;
        for (_, server) in sites.servers.iter_mut().filter(|(host, _)| **host != promoted) {
            server.wait_for_exit(TIMEOUT).await?;
            ensure!(server.log()?.contains("restored without this server"));
        }
        sites.hosts.wait_for_nodes(promoted, &[EAST.agent, WEST.agent]).await?;
        check_tasks_kept_running(sites, promoted)?;
        let ticks = ticks_after(sites, partitioned)?;
        ensure!(BTreeSet::from_iter(&ticks).len() == ticks.len(), "a time fired at both sites: {ticks:?}");
        let skipped = plan["promotion"]["skipped"][0]["last_ms"].as_i64().context("no skipped time")?;
        ensure!(ticks.iter().all(|(date, _)| date.as_millisecond() != skipped), "a time fired while fenced");
        Ok(())
    });
}

/// Waits until some standby's reported lag promises that it has everything from before `time`.
async fn wait_until_lag_covers(sites: &Sites, time: Timestamp) -> Result<()> {
    eventually("the lag", || {
        let age = Timestamp::now().as_millisecond() - time.as_millisecond();
        let site = sites.json(1, "operator standby")?;
        let standbys = site["items"].as_array().context("no standbys")?;
        Ok(standbys.iter().filter_map(|standby| standby["lag_ms"].as_i64()).any(|lag| lag < age))
    })
    .await
}

fn ticks_after(sites: &Sites, time: Timestamp) -> Result<Vec<(Timestamp, u32)>> {
    Ok(ticks(sites)?.into_iter().filter(|(date, _)| *date > time).collect())
}
