//! `berth ui`

use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::process::Stdio;

use berth_daemon::shutdown;
use berth_daemon::tasks::Tasks;
use berth_web::{Listener, LoginMethods};
use clap::Args;
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::process::Command;

use crate::commands::runs::run::find;
use crate::commands::shutdown::{SHUTDOWN_TIMEOUT, wait_for_shutdown};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::session::Session;
use crate::session::contexts::default_tenant;

/// The program that opens a file in its default application.
const OPENER: &str = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };

#[derive(Debug, Args)]
pub(crate) struct Ui {
    /// Run to open: an ID or ID prefix, or a job (NAME or TENANT/NAME) for its latest run
    #[arg(value_name = "RUN|JOB")]
    run: Option<String>,
    /// Port to listen on at 127.0.0.1 [default: any free port]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Print the link without opening a browser
    #[arg(long)]
    no_open: bool,
}

impl Ui {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        let client = session.client()?;
        let subject = client.who_am_i().await?.subject;
        let path = match self.run {
            Some(run) => format!("/runs/{}", find(&client, &run, default_tenant()).await?.id),
            None => "/".to_owned(),
        };

        let tasks = Tasks::new();
        shutdown::on_signals(&tasks)?;
        let listener = bind_loopback(self.port.unwrap_or(0)).await?;
        let login_methods = LoginMethods { by_link: Some(client), ..LoginMethods::default() };
        let mut ui = listener.serve(login_methods, &tasks);

        let print_link = |link: &str| {
            if session.output.is_json() {
                session.output.json_line(&json!({ "link": link, "subject": subject }))
            } else {
                session.output.raw(format!("{link}\n").as_bytes())
            }
        };
        let link = ui.link(&path);
        print_link(&link)?;
        session.output.info(&format!(
            "This single-use link logs you in as {subject}. Press Ctrl-C to stop the web UI."
        ));

        // Keeps the redirect file alive until this function returns.
        let opened = if self.no_open { None } else { Some(open(&link)) };
        if let Some(Err(error)) = &opened {
            session.output.info(&format!("Cannot run {OPENER} ({error}). Open the link in a browser."));
        }

        let stop = tasks.token();
        while let Some(is_renewed) = stop.run_until_cancelled(ui.renew_link()).await {
            if !is_renewed {
                session.output.info("The link was not used within an hour; stopping the web UI.");
                return Ok(Exit::Ok);
            }
            session.output.info("The session has ended. Use this link to log in again:");
            print_link(&ui.link(&path))?;
        }
        wait_for_shutdown(&tasks, SHUTDOWN_TIMEOUT).await
    }
}

/// Binds a loopback listener. Port 0 selects any free port.
pub(crate) async fn bind_loopback(port: u16) -> Result<Listener, Failure> {
    let listen = (Ipv4Addr::LOCALHOST, port).into();
    let config =
        berth_web::Config { listen, url: None, certificate: None, insecure: false, behind_proxy: false };
    Listener::bind(config).await.map_err(|error| Failure::other(format!("cannot start the web UI: {error}")))
}

/// Opens `link` in a browser through a private HTML file that redirects to it. Passing the link as an
/// argument would expose it to other users in the process list.
pub(crate) fn open(link: &str) -> io::Result<NamedTempFile> {
    let mut file = tempfile::Builder::new().prefix("berth-ui-").suffix(".html").tempfile()?;
    write!(file, r#"<!doctype html><title>Berth</title><meta http-equiv="refresh" content="0;url={link}">"#)?;

    let mut browser = Command::new(OPENER);
    // Use a separate process group, so that the browser survives Ctrl-C.
    browser
        .arg(file.path())
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    browser.spawn()?;
    Ok(file)
}
