//! The code that the simulated next release adds, in the same places as a real release would.

/// A new last entry in a list of numbered fields or variants.
pub(super) struct NumberedEntry {
    pub(super) file: &'static str,
    /// The text that opens the list.
    pub(super) opening: &'static str,
    /// The text that closes the list.
    pub(super) closing: &'static str,
    /// The code to insert. `NUMBER` stands for the list's next free number, and `LEVEL` for the new feature level.
    pub(super) code: &'static str,
}

/// The numbers of the task field and the command in [`ADDITIONS`].
pub(super) const NUMBERED_ENTRIES: &[NumberedEntry] = &[
    NumberedEntry {
        file: "proto/api/proto/berth/v1/job_spec.proto",
        opening: "message TaskSpec {",
        closing: "\n}",
        code: "\noptional google.protobuf.Duration warmup = NUMBER;",
    },
    NumberedEntry {
        file: "lib/types/src/job_spec/runtime.rs",
        opening: "canonical!(RuntimeOptions {",
        closing: " }",
        code: ", NUMBER: warmup since LEVEL",
    },
    NumberedEntry {
        file: "lib/types/src/command.rs",
        opening: "canonical!(enum Command {",
        closing: "\n}",
        code: "\nNUMBER: Relax since LEVEL,",
    },
];

/// Each entry is a file, an anchor text in which `^` marks the insertion point, and the code to insert.
pub(super) const ADDITIONS: &[(&str, &str, &str)] = &[
    // Add a task field: the agent passes `warmup: 3s` to the task as `WARMUP_MS=3000`.
    ("lib/spec/src/fields/task.rs", "TaskFields, \"task\" {^", "\n/// New.\noptional warmup: Grace;"),
    (
        "lib/spec/src/build.rs",
        "runtime: RuntimeOptions {^",
        "warmup: fields.warmup.value().map(|time| time.0),",
    ),
    (
        "proto/src/convert/job_spec/task.rs",
        "runtime: RuntimeOptions {^",
        "warmup: crate::convert::optional_duration(task.warmup, \"warmup\")?,",
    ),
    (
        "proto/src/convert/job_spec/task.rs",
        "    v1::TaskSpec {^",
        "warmup: task.runtime.warmup.map(|time| crate::time::duration(time.0)),",
    ),
    ("lib/types/src/job_spec/runtime.rs", "pub struct RuntimeOptions {^", "pub warmup: Option<Millis>,"),
    ("lib/types/src/job_spec/group.rs", "runtime: RuntimeOptions {^", "warmup: None,"),
    ("lib/types/src/fixtures.rs", "RuntimeOptions {^\n", "warmup: None,"),
    // After the previous edit, the first occurrence of this anchor no longer matches, so this entry patches
    // the second.
    ("lib/types/src/fixtures.rs", "RuntimeOptions {^\n", "warmup: None,"),
    (
        "agent/src/effect/runner.rs",
        "-> executor::Launch {^",
        "let mut launch = launch.clone();
         launch.env.extend(launch.runtime.warmup.map(|time| (\"WARMUP_MS\".into(), time.0.to_string())));",
    ),
    // Add a command: `berth operator upgrade relax` doubles the cluster's `stop-after` setting.
    ("lib/types/src/command.rs", "pub enum Command {^", "Relax,"),
    (
        "scheduler/state/src/apply.rs",
        "^Command::RaiseLevel",
        "Command::Relax => cluster::set_stop_after(cx, cx.state.tables.header.stop_after_s * 2),",
    ),
    ("scheduler/src/raft_log/disk_space.rs", "^Command::RaiseLevel", "Command::Relax | "),
    ("scheduler/src/raft_log/audit.rs", "^Command::RaiseLevel", "Command::Relax => return None,"),
    // Add an RPC that proposes the command, with its permission and its handler.
    ("proto/api/proto/berth/v1/upgrades.proto", "^service Upgrades {", "message Relaxed {}"),
    (
        "proto/api/proto/berth/v1/upgrades.proto",
        "service Upgrades {^",
        "rpc Relax(Relaxed) returns (Relaxed);",
    ),
    (
        "scheduler/src/auth/methods.rs",
        "^(\"berth.v1.Upgrades/Status\"",
        "(\"berth.v1.Upgrades/Relax\", Action::Operate),",
    ),
    (
        "scheduler/src/api/operator/upgrades.rs",
        "impl Upgrades for Api {^",
        "async fn relax(&self, request: Request<v1::Relaxed>) -> Result<Response<v1::Relaxed>, Status> {
             let (admitted, relaxed) = self.auth.admit(request, |_| Resource::Cluster)?;
             admitted.write(None, Command::Relax).await.map(|_| Response::new(relaxed))
         }",
    ),
    // Call the RPC from the SDK and the CLI.
    (
        "sdk/rust/src/operator.rs",
        "impl Client {^",
        "pub async fn relax(&self) -> Result<(), Error> {
             let request = berth_api::v1::Relaxed {};
             self.write(IdempotencyKey::random(), call!(UpgradesClient::relax, request)).await.map(drop)
         }",
    ),
    ("cli/src/commands/cluster/operator/upgrade.rs", "enum Upgrade {^", "Relax,"),
    (
        "cli/src/commands/cluster/operator/upgrade.rs",
        "match self {^",
        "Upgrade::Relax => Ok(client.relax().await.map(|()| Exit::Ok)?),",
    ),
];
