//! A cluster in a network namespace whose only way out is Squid, which demands a password.
//!
//! The internet is a web server on the loopback interface of the proxy's host. Only the proxy resolves its name, and
//! its certificate is from a private CA.

use std::env;
use std::fs::{self, Permissions};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::{Capability, require_variable};
use berth_types::blob::Digest;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::exit;
use crate::harness::network::{self, Network};
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::eventually;
use crate::harness::webhook_receiver::Receiver;

const PROXY_HOST: u32 = 1;
const SITE: &str = "www.example.test";
/// The password is `p@ss-w0rd`. Its tail is the same whether or not it is encoded.
const PROXY: &str = "http://berth:p%40ss-w0rd@10.99.0.1:3128";
const PASSWORD_TAIL: &str = "ss-w0rd";
const CONTENTS: &str = "from the internet\n";

const SET_UP: &str = r#"
new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
$new -subj /CN=company -keyout ca.key -out ca.pem
$new -subj /CN=site -keyout site.key -out site.pem -CA ca.pem -CAkey ca.key \
    -addext subjectAltName=DNS:www.example.test -addext basicConstraints=CA:FALSE
echo "berth:$(openssl passwd -apr1 p@ss-w0rd)" > passwords
echo "127.0.0.1 www.example.test" > hosts
cat > squid.conf <<END
http_port 3128
hosts_file $PWD/hosts
auth_param basic program /usr/lib/squid/basic_ncsa_auth $PWD/passwords
acl users proxy_auth REQUIRED
acl SSL_ports port 443
http_access deny CONNECT !SSL_ports
http_access allow users
cache deny all
access_log stdio:$PWD/access.log
cache_log $PWD/cache.log
pid_filename none
pinger_enable off
shutdown_lifetime 0 seconds
visible_hostname proxy
END
ip link set lo up
"#;

struct Company {
    dir: PathBuf,
    ca_file: String,
    internet: Daemon,
    squid: Daemon,
    _network: Network,
}

impl Company {
    /// Moves this thread into the company's network. Returns `None` if the test must be skipped.
    async fn enter(cluster: &Cluster) -> Result<Option<Company>> {
        let Some(program) = require_variable("BERTH_TEST_SQUID") else { return Ok(None) };
        let Some(network) = Network::new()? else { return Ok(None) };
        network.enter()?;

        // Squid runs as a user of its own.
        let dir = cluster.directory("company")?;
        fs::set_permissions(&dir, Permissions::from_mode(0o777))?;
        check_output(&Command::new("sh").args(["-ec", SET_UP]).current_dir(&dir).output()?, exit::OK, &[])?;

        let mut python = network.command_on(PROXY_HOST, "python3");
        python.args(["-c", include_str!("company/internet.py")]).current_dir(&dir);
        let internet = Daemon::start("the internet", &mut python, &dir.join("internet.log"))?;
        let mut squid = network.command_on(PROXY_HOST, program);
        squid.args(["-N", "-n", &network.name.replace('-', ""), "-f"]).arg(dir.join("squid.conf"));
        let squid = Daemon::start("Squid", &mut squid, &dir.join("squid.log"))?;

        eventually("the internet and the proxy", || {
            TcpStream::connect((network::address(PROXY_HOST), 3128))?;
            Ok(fs::exists(dir.join("ready"))?)
        })
        .await?;
        let ca_file = dir.join("ca.pem").display().to_string();
        Ok(Some(Company { dir, ca_file, internet, squid, _network: network }))
    }

    /// Returns the variables of a daemon, which override any of the test's own.
    fn variables(&self) -> Vec<(&str, &str)> {
        let proxies = [("https_proxy", PROXY), ("http_proxy", PROXY), ("no_proxy", ".internal")];
        [&proxies[..], &[("SSL_CERT_FILE", self.ca_file.as_str())]].concat()
    }

    fn has_served(&self, request: &str) -> Result<bool> {
        Ok(self.internet.log()?.contains(request))
    }

    /// Stops the proxy, and returns its access log.
    async fn stop(mut self) -> Result<String> {
        self.squid.stop().await?;
        Ok(fs::read_to_string(self.dir.join("access.log"))?)
    }
}

fn write_private(path: &Path, text: &str) -> Result<String> {
    fs::write(path, text)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(path.display().to_string())
}

#[test]
fn servers_send_through_the_proxy() {
    with_cluster(0, async |cluster| {
        let Some(company) = Company::enter(cluster).await? else { return Ok(()) };
        let local = Receiver::start(200).await?;
        let channels = [
            ("chat", format!("https://{SITE}/chat"), false),
            ("plain", format!("http://{SITE}/plain"), true),
            ("moved", format!("https://{SITE}/moved"), false),
            ("private", "https://10.99.0.2/".to_owned(), false),
            ("exempt", "https://hooks.internal/".to_owned(), false),
            ("local", local.url(), true),
        ];
        let channels = channels.map(|(name, url, private)| {
            format!("[{name}]\nkind = 'webhook'\nurl = '{url}'\nprivate = {private}\n")
        });
        let channels = write_private(&company.dir.join("channels.toml"), &channels.concat())?;
        let sso = format!(
            "[server.sso]\nissuer = 'https://{SITE}'\nclient_id = 'berth'\ngroups = [{{ group = 'g', role = 'viewer' }}]"
        );
        let config = write_private(&company.dir.join("berth.toml"), &sso)?;

        let mut variables = company.variables();
        variables.extend([("BERTH_SERVER_CHANNELS", channels.as_str()), ("BERTH_CONFIG", config.as_str())]);
        let server = SecureServer::start_with(cluster, &variables).await?;

        for (channel, is_delivered, text) in [
            ("chat", true, "delivered"),
            ("plain", true, "delivered"),
            ("local", true, "delivered"),
            ("moved", false, "redirects are not followed"),
            ("private", false, "is not public"),
            ("exempt", false, "not delivered"),
        ] {
            let code = if is_delivered { exit::OK } else { exit::ERROR };
            check_output(&server.local(&["notify", "test", channel])?, code, &[text])?;
        }
        ensure!(company.has_served("POST /chat")? && company.has_served("POST /plain")?);
        ensure!(!company.has_served("/followed")?);

        // The site is no identity provider, so this gets no further than the request for its metadata.
        server.local(&["login", "--sso", "--no-open"])?;
        ensure!(company.has_served("GET /.well-known/openid-configuration")?);

        let log = company.stop().await?;
        let mut targets = log.lines().filter_map(|line| line.split_whitespace().nth(6));
        ensure!(targets.all(|target| target.contains(SITE) || target.starts_with("error:")), "{log}");
        Ok(())
    });
}

/// Runs a job with one task, and returns the output of `job run`, followed by the task's log.
fn run(server: &SecureServer, name: &str, task: &str) -> Result<Output> {
    let file = format!("{name}.yaml");
    let spec = format!("apiVersion: berth/v1\nkind: Job\nname: {name}\ntasks: [{{ name: work, {task} }}]\n");
    fs::write(server.dir.join(&file), spec)?;

    let mut output = server.local(&["job", "run", &file, "--wait"])?;
    output.stdout.extend(server.local(&["logs", name])?.stdout);
    Ok(output)
}

#[test]
fn nodes_fetch_through_the_proxy_and_keep_its_password() {
    if !Capability::Sandboxes.require() {
        return;
    }

    with_cluster(0, async |cluster| {
        let Some(company) = Company::enter(cluster).await? else { return Ok(()) };
        let server = SecureServer::start(cluster).await?;

        let uv = env::var("BERTH_TEST_UV").context("run `cargo xtask setup company`")?;
        let path = format!("{uv}:{}", env::var("PATH")?);
        let index = format!("https://{SITE}/simple");
        let mut variables = company.variables();
        variables.extend([
            ("PATH", path.as_str()),
            ("BERTH_AGENT_PYTHON_INDEX", index.as_str()),
            ("BERTH_AGENT_EXECUTORS", "exec,container"),
        ]);

        let checksum = Digest::of(CONTENTS.as_bytes());
        let download = |scheme: &str| {
            let file = format!("{{ url: '{scheme}://{SITE}/file', checksum: 'sha256:{checksum}' }}");
            format!("exec: {{ command: [cat, file] }}, files: {{ file: {file} }}")
        };
        let copy = server.dir.join("copy");
        fs::create_dir(&copy)?;
        fs::set_permissions(&copy, Permissions::from_mode(0o777))?;

        // With one of uv's variables, the client leaves the resolution to the node.
        let python = "python: { code: import alpha, requirements: [alpha] }, env: { UV_HTTP_RETRIES: '0' }";
        let fetches = [
            ("download", download("https")),
            ("plain-download", download("http")),
            ("build", python.to_owned()),
            ("transfer", format!("transfer: {{ from: 'https://{SITE}/file', to: '{}/' }}", copy.display())),
        ];

        // By default, the password stays outside the sandbox. Images are pulled outside it.
        let mut node = server.node_with("n1", &variables).await?;
        for (name, task) in &fetches {
            let output = run(&server, name, task)?;
            let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            ensure!(
                text.contains("grant `proxy_password`") && !text.contains(PASSWORD_TAIL),
                "{name}: {text}"
            );
        }
        run(&server, "image", &format!("container: {{ image: '{SITE}/missing:1' }}"))?;
        ensure!(company.has_served("/v2/")?, "the registry was not asked");

        // A task's own proxy takes precedence.
        let own = format!("{}, env: {{ HTTPS_PROXY: '{PROXY}' }}", download("https"));
        check_output(&run(&server, "own", &own)?, exit::OK, &[CONTENTS])?;

        node.stop().await?;
        drop(node);
        variables.push(("BERTH_POLICY_PROXY_PASSWORD", "true"));
        let _node = server.node_with("n1", &variables).await?;
        for (name, task) in &fetches {
            let printed: &[&str] = if *name == "transfer" { &[] } else { &[CONTENTS] };
            check_output(&run(&server, name, task)?, exit::OK, printed).context(*name)?;
        }
        ensure!(fs::read_to_string(copy.join("file"))? == CONTENTS);

        // Even now, a task's own program is not affected.
        let task = download("https").replace("[cat, file]", "[sh, -c, '! env | grep -i _proxy']");
        check_output(&run(&server, "program", &task)?, exit::OK, &[])?;
        company.stop().await.map(drop)
    });
}
