//! `berth ui`

use std::io::{self, Write as _};
use std::process::Stdio;

use berth_daemon::shutdown;
use berth_daemon::tasks::Tasks;
use berth_web::LoginMethods;
use clap::Args;
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::process::Command;

use crate::commands::daemon::server::until_stopped;
use crate::commands::runs::run::find;
use crate::daemons::web_ui;
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::session::contexts::usual_tenant;

#[derive(Debug, Args)]
pub(crate) struct Ui {
    /// The run to show: its id, the first digits of it, or a job for its latest run, as NAME or TENANT/NAME
    #[arg(value_name = "RUN|JOB")]
    run: Option<String>,
    /// The port on 127.0.0.1; by default any free one
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Only print the link
    #[arg(long)]
    no_open: bool,
}

impl Ui {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let subject = client.who_am_i().await?.subject;
        let path = match self.run {
            Some(run) => format!("/runs/{}", find(&client, &run, usual_tenant()).await?.id),
            None => "/".to_owned(),
        };
        let tasks = Tasks::new();
        shutdown::on_signals(&tasks)?;
        let listener = web_ui::on_loopback(self.port.unwrap_or(0)).await?;
        let mut page = listener.serve(LoginMethods { by_link: Some(client), by_token: None }, &tasks);
        let print = |link: &str| match session.output.is_json() {
            true => session.output.json_line(&json!({ "link": link, "subject": subject })),
            false => session.output.raw(format!("{link}\n").as_bytes()),
        };
        let link = page.link(&path);
        print(&link)?;
        session.output.say(&format!("This link signs in once, as {subject}. Ctrl-C closes the page."));
        // The file stays until the end.
        let opened = (!self.no_open).then(|| open(&link));
        if let Some(Err(error)) = &opened {
            session.output.say(&format!("Open it in a browser: xdg-open did not start ({error})."));
        }
        let stop = tasks.token();
        while let Some(is_renewed) = stop.run_until_cancelled(page.renew_link()).await {
            if !is_renewed {
                session.output.say("Nobody has followed the link within an hour, so the page is closed.");
                return Ok(Exit::Ok);
            }
            session.output.say("The session has ended. This link begins a new one:");
            print(&page.link(&path))?;
        }
        until_stopped(&tasks).await
    }
}

/// Starts the browser with a private file that leads to the link. Other users would see the link itself among its arguments.
fn open(link: &str) -> io::Result<NamedTempFile> {
    let mut file = tempfile::Builder::new().prefix("berth-ui-").suffix(".html").tempfile()?;
    write!(file, r#"<!doctype html><title>Berth</title><meta http-equiv="refresh" content="0;url={link}">"#)?;
    let mut browser = Command::new("xdg-open");
    // In a group of its own, the browser outlives Ctrl-C.
    browser
        .arg(file.path())
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    browser.spawn()?;
    Ok(file)
}
