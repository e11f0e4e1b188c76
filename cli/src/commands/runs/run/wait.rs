//! Follows runs to their ends, and prints these.

use std::time::Duration;

use berth_client::Client;
use berth_client::api::RunView;
use berth_spec::escape;
use serde_json::Value;

use super::{failed_tasks, offer_retry};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::run_progress::{self, Followed};
use crate::output::units;
use crate::output::words::{self, short};
use crate::session::Session;
use crate::{json, view};

/// Follows a run to its end and prints its result. `warnings` are those of the spec, for programs.
pub(crate) async fn wait(
    session: &Session,
    client: &Client,
    run: &str,
    limit: Option<Duration>,
    warnings: &[Value],
) -> Result<Exit, Failure> {
    // If the cluster cannot be reached, only the view of the run is lost. The run itself was accepted and
    // continues.
    let goes_on = |failure: Failure| match failure.exit() {
        Exit::Unavailable => failure.note(format!(
            "runs go on with their cluster: `berth run wait {}` follows this one again",
            short(run)
        )),
        _ => failure,
    };
    match run_progress::follow(client, run, limit, session.output.is_json()).await.map_err(goes_on)? {
        Followed::Ended(view) => conclude(session, client, &view, warnings).await,
        Followed::Interrupted => {
            session.output.say(&format!(
                "\nthe run goes on. Follow it: berth run wait {0}   end it: berth run cancel {0}",
                short(run)
            ));
            Err(Failure::silent(Exit::Interrupted))
        }
        Followed::TimedOut => Err(Failure::new(
            Exit::TimedOut,
            None,
            format!("run {} is not over yet; it goes on", escape(run)),
        )
        .help(format!("follow it with `berth run wait {}`", escape(short(run))))),
    }
}

/// Prints a run that has ended. The exit code shows whether the run succeeded.
pub(crate) async fn conclude(
    session: &Session,
    client: &Client,
    view: &RunView,
    warnings: &[Value],
) -> Result<Exit, Failure> {
    let failed = failed_tasks(client, view).await;
    let json = || {
        let mut value = json::run(view);
        value["failed_tasks"] = view::task::failed_to_json(&failed);
        value["warnings"] = warnings.into();
        value
    };
    session.output.data(|| view::run::show(view, &failed, units::now_ms()), json)?;
    offer_retry(session, view);
    Ok(exit_of(view))
}

pub(crate) fn exit_of(run: &RunView) -> Exit {
    let succeeded = run.reason.as_ref().is_some_and(|reason| words::reason_word(reason) == "succeeded");
    if succeeded { Exit::Ok } else { Exit::RunFailed }
}
