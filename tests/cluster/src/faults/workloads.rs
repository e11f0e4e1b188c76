//! The jobs that run while calls fail.
//!
//! Each has a task `early` and a task `late`, which wait at *gates* of those names, and a task that follows both.
//! When the agent is restarted, `early` ends while it is down, and `late` after it is back. All tasks append to a
//! *witness* file: `start NAME` once per execution, what they saw, and `end NAME` with what they read.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::Result;
use berth_client::Upload;
use berth_types::job_spec::JobSpec;
use serde_json::{Value, json};

use crate::harness::specs;

/// The value of the secret `password`.
pub(super) const PASSWORD: &str = "open-sesame-street";
pub(super) const TASKS: [&str; 4] = ["early", "late", "last", "web"];
/// The tasks that record what they see, and print their first and last line.
pub(super) const WITNESSES: [&str; 3] = ["early", "late", "last"];
const BUSYBOX: &str = "/bin/busybox";

/// Runs a shell script as a `python` task.
const PYTHON: &str = "import os, sys\nos.execv('/bin/sh', ['sh', '-c', sys.argv[1]])";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Workload {
    /// `exec` tasks with an upload, a secret, a volume, the run directory, outputs and an output file.
    Files,
    /// Containers in the sandbox, from an image that the node has not imported yet.
    Container,
    Python,
    /// Tasks that exceed their memory limit.
    OutOfMemory,
    /// Tasks that send requests to a service of their job.
    Service,
}

impl Workload {
    pub(super) const ALL: [Workload; 5] =
        [Workload::Files, Workload::Container, Workload::Python, Workload::OutOfMemory, Workload::Service];

    /// Returns the job and the upload of a trial, and writes its image into `dir`. They differ for each `trial`, so
    /// that the node has cached none of them.
    pub(super) fn prepare(self, dir: &Path, witness: &Path, trial: u32) -> Result<(JobSpec, Upload)> {
        let mut upload = Upload::default();
        upload.add_file("inputs/data", format!("uploaded\n{trial}\n").into_bytes())?;

        let image = format!("box-{trial}");
        if self == Workload::Container {
            let root = dir.join("images").join(&image);
            fs::create_dir_all(root.join("bin"))?;
            fs::copy(BUSYBOX, root.join("bin/busybox"))?;
            symlink("busybox", root.join("bin/sh"))?;
            fs::write(root.join("data"), format!("unpacked\n{trial}\n"))?;
        }

        let mut job =
            json!({ "apiVersion": "berth/v1", "kind": "Job", "name": "faults", "tenant": "default" });
        let builder = Builder { workload: self, witness, image, volume: format!("data-{trial}") };
        job["tasks"] = builder.tasks();
        if self == Workload::Service {
            job["services"] = json!([builder.service()]);
        }

        let mut job = specs::parse("job.json", &job.to_string())?;
        job.upload = Some(upload.name(&job.tenant));
        Ok((job, upload))
    }
}

struct Builder<'a> {
    workload: Workload,
    witness: &'a Path,
    image: String,
    volume: String,
}

impl Builder<'_> {
    fn tasks(&self) -> Value {
        // Each script sets `got` to what it has read.
        let [early, late, last] = match self.workload {
            Workload::Files => [
                r#"read -r got < "$UPLOAD/inputs/data"; echo rows > table; echo 'table<table' > "$BERTH_OUTPUT""#,
                r#"echo shared > "$RUN_DIR/file"; echo kept > /data/file; echo count=7 > "$BERTH_OUTPUT""#,
                r#"read -r a < input; read -r b < "$RUN_DIR/file"; read -r c < /data/file; got="$a $b $c $COUNT""#,
            ],
            Workload::Container => [
                "read -r got < /data",
                r#"echo kept > /volume/file; echo count=7 > "$BERTH_OUTPUT""#,
                r#"read -r a < /volume/file; got="$a $COUNT""#,
            ],
            Workload::Python => ["", r#"echo count=7 > "$BERTH_OUTPUT""#, "got=$COUNT"],
            Workload::OutOfMemory => ["exec tail /dev/zero", "exec tail /dev/zero", ""],
            Workload::Service => ["", "", "got=$(busybox wget -q -O - http://web:8080/page)"],
        };
        let [mut early, mut late] = [("early", early), ("late", late)].map(|(name, script)| {
            let mut task = self.task(name, script);
            task["env"]["GATE"] = json!(name);
            task
        });
        let mut last = self.task("last", last);
        last["after"] = json!(["early", "late"]);
        let count = json!("${tasks.late.outputs.count}");

        match self.workload {
            Workload::Files => {
                early["env"]["UPLOAD"] = json!(Upload::MOUNT_PATH);
                for task in [&mut late, &mut last] {
                    task["env"]["RUN_DIR"] = json!("${run.dir}");
                    task["volumes"] = json!([format!("{}:/data", self.volume)]);
                }
                last["env"]["COUNT"] = count;
                last["files"] = json!({ "input": { "output": "tasks.early.outputs.table" } });
            }
            Workload::Container => {
                late["volumes"] = json!([format!("{}:/volume", self.volume)]);
                last["volumes"] = json!([format!("{}:/volume:ro", self.volume)]);
                last["env"]["COUNT"] = count;
            }
            Workload::Python => last["env"]["COUNT"] = count,
            Workload::OutOfMemory => {
                early["allow_failure"] = json!(true);
                late["allow_failure"] = json!(true);
            }
            Workload::Service => {
                early["after"] = json!(["web"]);
                late["after"] = json!(["web"]);
            }
        }
        json!([early, late, last])
    }

    fn task(&self, name: &str, script: &str) -> Value {
        let witness = include_str!("witness.sh");
        let script = format!("{witness}{script}\necho \"last line of $NAME\"\nrecord \"end $NAME $got\"");
        let mut task = json!({
            "name": name,
            "env": { "NAME": name, "WITNESS": self.witness, "PASSWORD": "${secrets.password}" },
            "resources": { "cpu": "1", "memory": "32Mi" },
        });

        match self.workload {
            Workload::Container => {
                task["container"] = json!({ "image": self.image, "command": ["sh", "-c", script] });
            }
            Workload::Python => task["python"] = json!({ "code": PYTHON, "args": [script] }),
            Workload::Files | Workload::OutOfMemory | Workload::Service => {
                task["exec"] = json!({ "command": ["sh", "-c", script] });
            }
        }
        task
    }

    /// A node may restart a service, so the lock shows whether two of its processes ever run at once.
    fn service(&self) -> Value {
        let script = r#"exec 9< "$WITNESS"; flock -n 9 || echo "overlap web" >> "$WITNESS"
            echo served > page; exec busybox httpd -f -p 8080"#;
        json!({
            "name": "web",
            "exec": { "command": ["sh", "-c", script] },
            "env": { "WITNESS": self.witness },
            "ports": { "http": 8080 },
            "health": { "every": "100ms" },
            "resources": { "cpu": "1", "memory": "32Mi" },
        })
    }
}
