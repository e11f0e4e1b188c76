//! `berth dev`: a cluster with one server and one agent in this process. It leaves no files or processes
//! behind.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_client::api::{NodeState, RunView, TenantSpec};
use berth_client::{Client, Config, Error, LogQuery, LogStream};
use berth_daemon::tasks::Tasks;
use berth_daemon::{shutdown, telemetry};
use berth_web::{Listener, LoginMethods};
use clap::Args;

use crate::commands::daemon::server::STOP_WITHIN;
use crate::commands::jobs::job::{JobOrFile, Started, Upload, conclude, start};
use crate::commands::runs::logs::Printer;
use crate::daemons::web_ui;
use crate::daemons::{self, StartedAgent, StartedServer, TasksOfAgent};
use crate::failure::Failure;
use crate::failure::exit::Exit;
use crate::output::run_progress::{self, Followed};
use crate::output::{say, warn};
use crate::session::Session;
use crate::session::local_socket;
use crate::spec_file::Wanted;
use crate::{config, spec_file};

/// How long server and agent may take until the node is ready.
const READY_WITHIN: Duration = Duration::from_secs(20);
/// How long the machine may sleep before tasks end for want of contact. Nothing can run a second copy here.
const SLEEP_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// The most tasks of the last step whose output is printed.
const OUTPUTS_MAX: u32 = 10;

#[derive(Debug, Args)]
pub(crate) struct Dev {
    /// Run this spec, show how it goes, print its result and end
    #[arg(long, value_name = "FILE")]
    run: Option<String>,
    /// Where the server listens; by default on any free port with --run, and else on 127.0.0.1:7070
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// The socket for your commands; by default the one where they look for it
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// A folder that tasks may change; it is made if it is missing, and stays afterwards
    #[arg(long, value_name = "DIR")]
    writable: Vec<PathBuf>,
    /// Where notices go; the file has secrets, so only you may read it
    #[arg(long, value_name = "FILE")]
    channels: Option<PathBuf>,
    /// What adds and removes the machines of pools; only you may read the file
    #[arg(long, value_name = "FILE")]
    providers: Option<PathBuf>,
    /// What is logged to stderr, such as info or berth_agent=debug
    #[arg(long, default_value = "warn", value_name = "FILTER")]
    log: String,
}

impl Dev {
    pub(crate) async fn run(self, session: &Session) -> Result<Exit, Failure> {
        // Read the spec first, to report its mistakes before anything starts.
        let tenant = match &self.run {
            Some(file) => Some(spec_file::read(Wanted { file, upload: None, tenant: None })?.job.tenant),
            None => None,
        };
        let log = telemetry::Config { filter: self.log.clone(), ..telemetry::Config::default() };
        telemetry::init(&log).map_err(|error| Failure::new(Exit::Usage, None, error.to_string()))?;
        let dir = tempfile::Builder::new().prefix("berth-dev-").tempdir()?;
        let tasks = Tasks::new();
        let agents = tasks.group();
        let cgroup = daemons::cgroup_of_this_process();
        shutdown::on_signals(&tasks)?;
        let result = tokio::select! {
            result = Box::pin(self.live(session, dir.path(), &cgroup, tenant, &tasks, &agents)) => result,
            () = tasks.stopping() => Err(self.stopped(&tasks)),
        };
        // The agent stops its tasks and waits for their ends. Only then may their directory be removed.
        for group in [&agents, &tasks] {
            if let Err(late) = group.shutdown(STOP_WITHIN).await {
                warn(&format!("not everything ended in time: {late}"));
            }
        }
        daemons::remove_cgroup(&cgroup);
        daemons::forget_secrets(&dir.path().join("agent"));
        let path = dir.path().to_owned();
        dir.close().unwrap_or_else(|error| warn(&format!("cannot remove {}: {error}", path.display())));
        result
    }

    async fn live(
        &self,
        session: &Session,
        dir: &Path,
        cgroup: &str,
        tenant: Option<String>,
        tasks: &Tasks,
        agents: &Tasks,
    ) -> Result<Exit, Failure> {
        let page = match self.run {
            Some(_) => None,
            None => Some(web_ui::on_loopback(0).await?),
        };
        let config = config::Server { page_url: page.as_ref().map(Listener::url), ..self.server(dir) };
        let socket = local_socket::address(&config.socket);
        let server = daemons::start_server(&config, tasks).await?;
        // Where tasks can have no sandboxes and networks of their own, they run all the same.
        let shown = self.shown_dir()?;
        let made = |dir: &PathBuf| std::fs::create_dir_all(dir).and_then(|()| dir.canonicalize());
        let policy = config::Policy {
            writable_paths: self.writable.iter().map(made).collect::<Result<_, _>>()?,
            image_dir: Some(shown.join("images")),
            host_paths: [shown].into_iter().filter(|dir| dir.parent().is_some()).collect(),
            host_network: true,
            no_sandbox: true,
            ..config::Policy::default()
        };
        let agent = agent(dir, cgroup, socket.clone());
        let agent = daemons::start_agent((&agent, &policy), TasksOfAgent::EndWithIt, agents).await?;
        agent
            .missing
            .iter()
            .for_each(|missing| session.output.warn(&format!("less isolation here: {missing}")));
        let client = Client::connect(Config::new([socket]))?;
        until_ready(&client, &agent.name).await?;
        let name = tenant.unwrap_or_else(|| "default".to_owned());
        if client.tenant(&name).await.is_err() {
            client.apply_tenant(TenantSpec { name, weight: 1, ..TenantSpec::default() }).await?;
        }
        client.set_stop_after(SLEEP_MAX).await?;
        match &self.run {
            Some(file) => Box::pin(run_once(session, &client, file)).await,
            None => {
                let login_methods = LoginMethods { by_link: Some(client.clone()), by_token: Some(client) };
                let link = page.map(|page| page.serve(login_methods, tasks).link("/")).unwrap_or_default();
                let found = session
                    .config()
                    .is_ok_and(|found| found.endpoints == [local_socket::address(&config.socket)]);
                greet(server, (&config.socket, found), &agent, dir, &link);
                tasks.stopping().await;
                Err(self.stopped(tasks))
            }
        }
    }

    /// The result after a stop. Ctrl-C is the normal end, except when a task of this process failed or a run
    /// was interrupted.
    fn stopped(&self, tasks: &Tasks) -> Failure {
        match tasks.failure() {
            Some(failure) => Failure::other(failure.to_string()),
            None if self.run.is_some() => Failure::silent(Exit::Interrupted),
            None => Failure::silent(Exit::Ok),
        }
    }

    /// The directory that tasks see: that of the spec, or else the one in which the command was given.
    fn shown_dir(&self) -> Result<PathBuf, Failure> {
        let Some(file) = self.run.as_deref().filter(|file| *file != "-") else {
            return Ok(std::env::current_dir()?);
        };
        let file = Path::new(file).canonicalize()?;
        Ok(file.parent().unwrap_or(&file).to_owned())
    }

    /// Where commands of the same user find this server without being told, unless another one is there already.
    fn socket(&self, dir: &Path) -> PathBuf {
        let own = local_socket::own_socket();
        match &self.socket {
            Some(socket) => socket.clone(),
            None if self.run.is_none() && !local_socket::is_live(&own) => own,
            None => dir.join("server.sock"),
        }
    }

    fn server(&self, dir: &Path) -> config::Server {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let usual = if self.run.is_some() { any } else { config::Server::default().listen };
        config::Server {
            listen: self.listen.unwrap_or(usual),
            socket: self.socket(dir),
            peer_listen: any,
            metrics_listen: any,
            data_dir: dir.join("server"),
            cluster: "dev".to_owned(),
            channels: self.channels.clone(),
            providers: self.providers.clone(),
            ..config::Server::default()
        }
    }
}

fn agent(dir: &Path, cgroup: &str, server: String) -> config::Agent {
    config::Agent {
        name: Some("dev".to_owned()),
        servers: vec![server],
        metrics_listen: SocketAddr::from(([127, 0, 0, 1], 0)),
        data_dir: dir.join("agent"),
        cgroup: Some(cgroup.to_owned()),
        ..config::Agent::default()
    }
}

async fn until_ready(client: &Client, node: &str) -> Result<(), Failure> {
    let began = tokio::time::Instant::now();
    loop {
        let waited = match client.node(node).await {
            Ok(view) if view.state() == NodeState::Ready => return Ok(()),
            Ok(_) | Err(Error::NotFound { .. }) => "the agent has not registered".to_owned(),
            Err(error) if error.is_safe_to_repeat() => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        if began.elapsed() > READY_WITHIN {
            return Err(Failure::new(
                Exit::TimedOut,
                None,
                format!("server and agent did not get ready: {waited}"),
            )
            .help("try again with --log info"));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn run_once(session: &Session, client: &Client, file: &str) -> Result<Exit, Failure> {
    let what = JobOrFile { what: file.to_owned(), tenant: None };
    let Started { run, warnings, .. } =
        start(session, client, (&what, &Upload::default()), |submit| submit, None).await?;
    match run_progress::follow(client, &run, None, session.output.is_json()).await? {
        Followed::Ended(view) => {
            if !session.output.is_json() {
                Box::pin(print_result(session, client, &view)).await?;
            }
            conclude(session, client, &view, &warnings).await
        }
        // In both cases the run ends too, because the cluster ends with this process.
        Followed::Interrupted | Followed::TimedOut => Err(Failure::silent(Exit::Interrupted)),
    }
}

/// Prints the stdout of the tasks of the last step, which is the result of the job.
async fn print_result(session: &Session, client: &Client, run: &RunView) -> Result<(), Failure> {
    let Some(last) = run.steps.last() else { return Ok(()) };
    for index in 0..last.size.unwrap_or(0).min(OUTPUTS_MAX) {
        let query = LogQuery { index, stream: Some(LogStream::Stdout), ..LogQuery::of(&run.id, &last.name) };
        match Printer::new(session.output, false, &last.name, index).print(client, query).await {
            Err(failure) if !failure.is_silent() => {
                warn(&format!("the output of {} cannot be read: {}", last.name, failure.in_short()));
            }
            printed => printed?,
        }
    }
    session.output.raw(b"\n")
}

/// Says how to use it. `found`: other commands of this user go to it without being told.
fn greet(
    server: StartedServer,
    (socket, found): (&Path, bool),
    agent: &StartedAgent,
    dir: &Path,
    link: &str,
) {
    let server_metrics = server.metrics;
    let agent_metrics = agent.metrics;
    let way = match found {
        true => String::new(),
        false => format!(
            "export BERTH_SERVER={}   # without it, commands go to another cluster\n  ",
            local_socket::address(socket)
        ),
    };
    say(&format!(
        "berth dev is up: one server, one agent, in {}\n\n  \
         {way}berth job run FILE --wait\n  \
         berth node show {}\n\n\
         page: {link}   (signs in once; `berth ui` gives another link)\n\
         programs: {}, with a token of `berth token create`\n\
         metrics: http://{server_metrics}/metrics and http://{agent_metrics}/metrics\n\
         Ctrl-C ends it, stops its tasks and removes everything.",
        dir.display(),
        agent.name,
        server.clients,
    ));
}
