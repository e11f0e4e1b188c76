//! What the hostile tenant does. Specs are changed after parsing, as a client that calls the API directly can.

use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::blobs_client::BlobsClient;
use berth_client::api::{CommitBlobsRequest, ReserveBlobsRequest, WriteBlobsRequest};
use berth_client::{Client, Config, Error, WatchFilter, api};
use berth_proto::convert::blob::{part_to_proto, to_proto};
use berth_proto::convert::job_spec;
use berth_types::blob::{Blob, Digest};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{JobSpec, ProgramSpec, TaskSpec};
use berth_types::time::Millis;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use crate::harness::specs;

const TENANT: &str = "evil";
/// The pause after a rejected attack. Without it, the attacker would take the CPU of a small test machine itself.
const PAUSE: Duration = Duration::from_millis(50);
/// How long idle connections and unread watches stay open.
const HOLD: Duration = Duration::from_secs(5);

/// Parsed once, because that costs the attacker as much as the server.
static EXPENSIVE_SCHEDULE: LazyLock<api::JobSpec> =
    LazyLock::new(|| job_spec::to_proto(&expensive_schedule()));

/// Something that the tenant does over and over.
#[derive(Debug, Clone, Copy)]
pub(super) enum Attack {
    /// Specs that expand, and tasks that misbehave.
    HostileTasks,
    /// Validations of a schedule whose first 43,200 times are excluded.
    ExpensiveSchedule,
    /// Jobs that request thousands of new resource names.
    ResourceNames,
    Secrets,
    /// Large jobs that fill the state.
    Jobs,
    UnreadWatches,
    IdleConnections,
    InvalidTokens,
}

impl Attack {
    pub(super) const ALL: [Attack; 8] = [
        Attack::HostileTasks,
        Attack::ExpensiveSchedule,
        Attack::ResourceNames,
        Attack::Secrets,
        Attack::Jobs,
        Attack::UnreadWatches,
        Attack::IdleConnections,
        Attack::InvalidTokens,
    ];

    /// Returns how many copies of the attack run at once.
    pub(super) fn workers(self) -> u32 {
        match self {
            Attack::ExpensiveSchedule => 100,
            Attack::UnreadWatches => 50,
            Attack::Secrets => 16,
            _ => 1,
        }
    }
}

#[derive(Clone)]
pub(super) struct Attacker {
    client: Client,
    /// A client with a token that does not exist.
    stranger: Client,
    address: String,
    token: String,
}

impl Attacker {
    pub(super) fn new(address: &str, token: String) -> Result<Attacker> {
        let client = Client::connect(Config::new([address]).token(token.clone()))?;
        let stranger = Client::connect(Config::new([address]).token(berth_client::generate_token().0))?;
        Ok(Attacker { client, stranger, address: address.to_owned(), token })
    }

    /// Attacks until the future is dropped.
    pub(super) async fn repeat(self, attack: Attack, worker: u32) {
        for round in 0..=u64::MAX {
            if Box::pin(self.attack(attack, &format!("w{worker}-{round}"))).await.is_err() {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    /// Checks that each attack reaches the part of the server that it aims at. Once they all run at once, they
    /// compete for the tenant's shares.
    pub(super) async fn check_attacks(self) -> Result<()> {
        Box::pin(self.check_hostile_tasks()).await?;
        let mut attacks = JoinSet::new();
        for attack in Attack::ALL {
            let attacker = self.clone();
            attacks.spawn(async move {
                Box::pin(attacker.attack(attack, "first")).await.with_context(|| format!("{attack:?}"))
            });
        }
        attacks.join_all().await.into_iter().collect()
    }

    /// Attacks once. `unique` is a name that no earlier call has used.
    async fn attack(&self, attack: Attack, unique: &str) -> Result<()> {
        match attack {
            Attack::HostileTasks => {
                tokio::time::sleep(HOLD).await;
                let mut started = 0;
                for (spec, _) in hostile_specs() {
                    started += u32::from(self.client.submit(specs::submit(spec).start()).await.is_ok());
                }
                ensure!(started > 0, "no run was started");
            }
            Attack::ExpensiveSchedule => drop(self.client.validate(&EXPENSIVE_SCHEDULE).await?),
            Attack::ResourceNames => {
                self.client.submit(specs::submit(resource_names(unique))).await?;
                self.client.delete_job(TENANT, unique).await?;
            }
            Attack::Secrets => self.client.set_secret(TENANT, unique, "battery-staple").await?,
            Attack::Jobs => drop(self.client.submit(specs::submit(large(unique))).await?),
            Attack::UnreadWatches => {
                let mut watch = self.client.watch(WatchFilter { with_tasks: true, ..WatchFilter::default() });
                watch.next().await.transpose()?;
                tokio::time::sleep(HOLD).await;
            }
            Attack::IdleConnections => {
                let mut connections = Vec::new();
                for _ in 0..256 {
                    connections.push(TcpStream::connect(&self.address).await?);
                }
                tokio::time::sleep(HOLD).await;
            }
            Attack::InvalidTokens => {
                ensure!(matches!(self.stranger.who_am_i().await, Err(Error::Token(_))));
                tokio::time::sleep(PAUSE).await;
            }
        }

        Ok(())
    }

    /// Runs each hostile spec once, and checks how the cluster stops it.
    async fn check_hostile_tasks(&self) -> Result<()> {
        let escape = self.upload_escaping_path().await.err().context("the upload was accepted")?;
        ensure!(escape.to_string().contains("not a normalized path"), "{escape}");
        for (spec, expected) in hostile_specs() {
            let name = spec.name.clone();
            let outcome = match self.client.submit(specs::submit(spec).start()).await {
                Ok(submitted) => {
                    let run = submitted.run.context("no run was started")?;
                    let result = timeout(super::RUN_TIMEOUT, self.client.wait(run.as_str())).await??;
                    specs::end_reason(&result)?.to_string()
                }
                Err(error) => format!("rejected: {error}"),
            };
            ensure!(outcome.contains(expected), "{name}: {outcome}");
        }
        Ok(())
    }

    /// Uploads a handwritten manifest with one empty file, whose path leads out of the upload's directory.
    async fn upload_escaping_path(&self) -> Result<()> {
        let text = format!("berth upload 1\n{} 0 644 ../../../x\0", Digest::of(b""));
        let manifest = Blob::of(text.as_bytes());
        let blobs = to_proto(&[manifest]);
        let parts = vec![part_to_proto(manifest.range_at(0), text.into())];
        let mut client = BlobsClient::connect(format!("http://{}", self.address)).await?;
        client
            .reserve(self.request(ReserveBlobsRequest { tenant: TENANT.into(), blobs: blobs.clone() })?)
            .await?;
        client.write(self.request(WriteBlobsRequest { tenant: TENANT.into(), parts })?).await?;
        let commit =
            CommitBlobsRequest { tenant: TENANT.into(), blobs, manifest: manifest.digest.to_string() };
        client.commit(self.request(commit)?).await?;
        Ok(())
    }

    fn request<T>(&self, message: T) -> Result<tonic::Request<T>> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("authorization", format!("Bearer {}", self.token).parse()?);
        Ok(request)
    }
}

/// Returns the specs of hostile jobs, each with a part of its rejection or of the reason why its run ends.
fn hostile_specs() -> [(JobSpec, &'static str); 9] {
    let mut unstoppable = script("unstoppable", "trap \"\" TERM; sleep 2", "");
    unstoppable.tasks[0].runtime.stop_grace = Millis::from_secs(100 * 365 * 86_400);
    let mut greedy = script("greedy", "head -c 2000000000 /dev/zero | tail", "");
    greedy.tasks[0].memory_max = Some(3 << 30);

    // `pw` is a symlink into the node's in-memory filesystem for secrets, which this tries to fill.
    let fill = "head -c 70000000 /dev/zero > $(dirname $(readlink pw))/x";
    [
        // These two would expand to about 1.1 GB and 19 MB.
        (expanding("huge", 70_000), "take too long to substitute"),
        (expanding("large", 1_200), "bytes after substitution"),
        (script("tmpfs", fill, ", files: { pw: '${secrets.pw}' }"), "failed"),
        (script("leak", "echo tok=$P >> $BERTH_OUTPUT", ", env: { P: '${secrets.pw}' }"), "invalid_output"),
        (script("forks", "for i in $(seq 100000); do sleep 60 & done", ""), "oom_killed"),
        (script("logs", "yes | head -c 20000000", ""), "succeeded"),
        (nested_toml(), "start_failed"),
        (unstoppable, "stop_grace: must be between"),
        (greedy, "is limited to"),
    ]
}

fn parse(name: &str, fields: &str) -> JobSpec {
    let text = format!("apiVersion: berth/v1\nkind: Job\nname: {name}\ntenant: {TENANT}\n{fields}\n");
    specs::parse(name, &text).expect("the spec is valid")
}

fn tasks(script: &str, fields: &str) -> String {
    format!(
        "tasks: [{{ name: a, exec: {{ command: [sh, -c, '{script}'] }}, resources: {{ cpu: 100m, memory: 16Mi }}{fields} }}]"
    )
}

fn script(name: &str, script: &str, fields: &str) -> JobSpec {
    parse(name, &tasks(script, fields))
}

/// A job whose environment repeats a parameter of 16 kB.
fn expanding(name: &str, repeats: usize) -> JobSpec {
    let mut spec = parse(
        name,
        &format!("params: {{ p: {{ default: {} }} }}\n{}", "x".repeat(16_000), tasks("true", "")),
    );
    let value = Template::parse(&"${params.p}".repeat(repeats)).expect("the template is valid");
    spec.tasks[0].env.push(("X".to_owned(), value));
    spec
}

/// A Python task whose metadata overflows the stack of a TOML parser.
fn nested_toml() -> JobSpec {
    // 70 nested tables, each under a key of 70 parts, are 4,900 levels deep.
    let key = ["a"; 70].join(".");
    let code =
        format!("# /// script\\n# x = {}1{}\\n# ///\\n", format!("{{{key}=").repeat(70), "}".repeat(70));
    parse(
        "toml",
        &format!(
            "tasks: [{{ name: a, python: {{ code: \"{code}\" }}, resources: {{ cpu: 100m, memory: 16Mi }} }}]"
        ),
    )
}

/// A job that is due every 2 s, except for each second of the first day: 86,400 / 2 = 43,200 excluded times.
pub(super) fn expensive_schedule() -> JobSpec {
    let schedule = "schedule: { iso: \"R/1970-01-01T00:00:00/PT2S\", except: { iso: \"R86400/1970-01-01T00:00:00/PT1S\" }, \
                    timezone: Europe/Berlin }";
    parse("never", &format!("{schedule}\n{}", tasks("true", "")))
}

/// Returns a job with `count` copies of a task, each modified by `change`.
fn copies(name: &str, count: u32, change: impl Fn(u32, &mut TaskSpec)) -> JobSpec {
    let spec = script(name, "true", "");
    let copy = |number| {
        let mut task = TaskSpec { name: format!("t{number}"), ..spec.tasks[0].clone() };
        change(number, &mut task);
        task
    };
    JobSpec { tasks: (0..count).map(copy).collect(), ..spec.clone() }
}

/// No node offers the job's executor, so the server cannot tell that its tasks will never fit.
fn resource_names(name: &str) -> JobSpec {
    // 167 tasks with 60 names each make just over 10,000 names.
    copies(name, 167, |task, spec| {
        spec.program = ProgramSpec::Container { image: Template::literal("any:1"), command: Vec::new() };
        spec.resources.extend((0..60).map(|at| (format!("{name}-r{task}-{at}"), 1)))
    })
}

/// A job of about 400 kB: 100 tasks with a variable of 4 kB each.
fn large(name: &str) -> JobSpec {
    let value = Template::literal(format!("{name}{}", "x".repeat(4_000)));
    copies(&format!("large-{name}"), 100, |_, task| task.env.push(("X".to_owned(), value.clone())))
}
