//! Azure Blob Storage and S3, against Azurite and SeaweedFS. Each test starts one server for a group of cases.
//!
//! `fixture.run(from, to, options)` runs a transfer, in which `$RAW` is the container or bucket `raw`.
//! `fixture.copy` also requires it to succeed with nothing skipped or altered. `fixture.store` reaches the
//! store without Berth, as in `put(path, headers, body)`. `mirror N` deletes files that the source lacks, up
//! to N percent of the destination's.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};

use crate::support::{ObjectStore, Reply, Run, Server, Workspace, exit, random_bytes, wait_for};
use proxy::Proxy;

mod azure;
mod between;
mod cloud;
mod gcs;
pub(crate) mod proxy;
mod s3;

/// A size in bytes that takes two parts.
const LARGE: usize = 9 << 20;
/// What a transfer logs when it cannot make a server-side copy.
const FALLBACK: &str = "data passes through this node";
/// `hello`, compressed with gzip.
const GZIP: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\0\x03\xcb\x48\xcd\xc9\xc9\x07\0\x86\xa6\x10\x36\x05\0\0\0";

/// A store with the container or bucket `raw`, which transfers reach through a proxy as the connection `lake`.
struct Fixture<'a> {
    store: &'a dyn ObjectStore,
    scheme: &'static str,
    /// What `raw` is called in the account.
    root: &'a str,
    workspace: Workspace,
    proxy: Proxy,
}

type Case = fn(&Fixture<'_>) -> Result<()>;

/// Pairs each function with its name.
macro_rules! cases {
    ($($case:path),* $(,)?) => { &[$((stringify!($case), $case)),*] };
}
use cases;

/// The cases that are the same for every object store, and need no proxy.
const PORTABLE: &[(&str, Case)] = cases![
    replaces_object_with_older_file_of_same_size,
    downloads_object_replaced_within_a_second,
    keeps_time_and_mode_of_files,
    accepts_any_listing_order,
    replaces_large_object,
];

/// The cases that are the same for Azure and S3, and watch the requests.
const ANY_STORE: &[(&str, Case)] = cases![
    uploads_small_file_with_one_request,
    resumes_upload_after_kill,
    copies_on_the_server_unless_forbidden,
];

impl<'a> Fixture<'a> {
    fn new(scheme: &'static str, store: &'a dyn ObjectStore, server: &Server) -> Result<Fixture<'a>> {
        let fixture = Fixture {
            store,
            scheme,
            root: "raw",
            workspace: Workspace::new()?,
            proxy: Proxy::start(server.port)?,
        };
        fixture.connect("lake", &store.connection())?;
        Ok(fixture)
    }

    fn connect(&self, name: &str, text: &str) -> Result<()> {
        self.workspace.connect(name, &self.proxy.redirect(text))
    }

    /// Runs all cases, and names those that fail.
    fn check(&self, cases: &[(&str, Case)]) -> Result<()> {
        let failure =
            |(name, case): &(&str, Case)| case(self).err().map(|error| format!("{name}: {error:#}"));
        let failures: Vec<String> = cases.iter().filter_map(failure).collect();
        ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
        Ok(())
    }

    /// Returns a spec, in which `$RAW` stands for the location of `raw`.
    fn spec(&self, from: &str, to: &str, options: &str) -> String {
        format!("from {from}\nto {to}\n{options}")
            .replace("$RAW", &format!("{}://lake/{}", self.scheme, self.root))
    }

    /// Runs a transfer. The proxy then holds its requests.
    fn run(&self, from: &str, to: &str, options: &str) -> Result<Run> {
        self.proxy.reset();
        self.workspace.run(&self.spec(from, to, options))
    }

    /// Starts the transfer of a large file, and kills it once the server has `count` parts.
    fn kill_after_parts(&self, count: usize, from: &str, to: &str) -> Result<()> {
        self.proxy.reset();
        self.proxy.drop_large_requests_after(count);
        let mut child =
            self.workspace.command(&self.spec(from, to, "at_once 1"))?.stderr(Stdio::null()).spawn()?;
        let reached = wait_for("the next part", || {
            (self.proxy.large_requests() > count || !matches!(child.try_wait(), Ok(None))).then_some(())
        });
        child.kill()?;
        let status = child.wait()?;
        ensure!(status.code().is_none(), "the transfer ended by itself with {status}");
        reached
    }

    /// Runs a transfer that must succeed without warnings.
    fn copy(&self, from: &str, to: &str, options: &str) -> Result<Run> {
        self.run(from, to, options)?
            .expect(exit::OK, "complete")?
            .expect_output("skipped", 0)?
            .expect_output("altered", 0)
    }
}

/// Checks headers of the form `Name: value`.
fn ensure_headers(reply: &Reply, expected: &[&str]) -> Result<()> {
    for header in expected {
        let (name, value) = header.split_once(": ").context("invalid header")?;
        ensure!(reply.header(&name.to_lowercase()) == value, "expected {header}: {:#?}", reply.headers);
    }
    Ok(())
}

fn ensure_no_fallback(run: &Run) -> Result<()> {
    ensure!(!run.stderr.contains(FALLBACK), "{}", run.stderr);
    Ok(())
}

fn replaces_large_object(fixture: &Fixture<'_>) -> Result<()> {
    let content = random_bytes(LARGE);
    fixture.workspace.write("parts", &content)?;
    fixture.store.put("raw/parts-2", &[], b"old")?;
    fixture.copy("parts", "$RAW/parts", "")?;
    ensure_no_fallback(&fixture.copy("$RAW/parts", "$RAW/parts-2", "")?)?;
    ensure!(fixture.store.get("raw/parts-2")?.body == content);
    Ok(())
}

fn copies_on_the_server_unless_forbidden(fixture: &Fixture<'_>) -> Result<()> {
    fixture.store.put("raw/near", &[], &random_bytes(1 << 20))?;

    // The proxy counts a request of 1 MiB as large. A server-side copy sends no such request.
    for (mode, uploads) in [("auto", 0), ("never", 1)] {
        let run = fixture.copy("$RAW/near", &format!("$RAW/near-{mode}"), &format!("server_side {mode}"))?;
        ensure_no_fallback(&run)?;
        ensure!(fixture.proxy.large_requests() == uploads, "{:#?}", fixture.proxy.requests());
    }
    Ok(())
}

fn replaces_object_with_older_file_of_same_size(fixture: &Fixture<'_>) -> Result<()> {
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 3600);
    for (dir, content) in [("v1/", "price=100"), ("v2/", "price=999")] {
        File::open(fixture.workspace.write(format!("{dir}p"), content)?)?.set_modified(yesterday)?;
        fixture.copy(dir, "$RAW/price/", "")?.expect_output("copied", 1)?;
        ensure!(fixture.store.get("raw/price/p")?.text() == content);
    }
    fixture.copy("v2/", "$RAW/price/", "")?.expect_output("copied", 0)?;
    fixture.store.put("raw/price/p", &[], b"price=000")?;
    fixture.copy("v2/", "$RAW/price/", "")?;
    ensure!(fixture.store.get("raw/price/p")?.text() == "price=999");
    Ok(())
}

fn downloads_object_replaced_within_a_second(fixture: &Fixture<'_>) -> Result<()> {
    for state in ["RUNNING", "SUCCESS"] {
        fixture.store.put("raw/job/state", &[], state.as_bytes())?;
        // rclone, which writes to Google Cloud Storage, adds metadata whose loss is reported.
        fixture.run("$RAW/job/", "job/", "")?.expect(exit::OK, "complete")?;
        ensure!(fixture.workspace.read("job/state")? == state.as_bytes());
    }
    fixture.run("$RAW/job/", "job/", "")?.expect(exit::OK, "complete")?.expect_output("copied", 0).map(drop)
}

fn keeps_time_and_mode_of_files(fixture: &Fixture<'_>) -> Result<()> {
    let file = File::open(fixture.workspace.write("old/a.html", "<p>")?)?;
    file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_millis(1_000_000_000_500))?;
    file.set_permissions(Permissions::from_mode(0o600))?;

    fixture.copy("old/", "$RAW/old/", "verify read_back")?;
    ensure_headers(&fixture.store.get("raw/old/a.html")?, &["Content-Type: text/html"])?;

    // Another client, rclone, must see the file's modification time on the object.
    let listed: serde_json::Value =
        serde_json::from_str(&fixture.store.rclone(&["lsjson", "store:raw/old"])?)?;
    let time: jiff::Timestamp = listed[0]["ModTime"].as_str().context("no time")?.parse()?;
    ensure!(time.as_millisecond() == 1_000_000_000_500, "{listed}");

    fixture.copy("$RAW/old/", "old-again/", "verify read_back")?;
    let found = fs::metadata(fixture.workspace.path("old-again/a.html"))?;
    ensure!((found.mtime(), found.mode() & 0o777) == (1_000_000_000, 0o600), "{found:?}");
    Ok(())
}

fn accepts_any_listing_order(fixture: &Fixture<'_>) -> Result<()> {
    // Stores disagree on where `/` sorts among `.` and `-`, and `😀` and `ﬁ` sort differently in UTF-8 and
    // UTF-16.
    let names = ["orders/p0.csv", "orders.json", "orders-2/a", "zz", "😀", "ﬁ", "a b+c%20&<?#"];
    for name in names {
        fixture.workspace.write(format!("mixed/{name}"), name)?;
    }
    fixture.copy("mixed/", "$RAW/mixed/", "mirror 50")?.expect_output("copied", names.len())?;
    let local = fixture.workspace.path("mixed");
    fixture.store.rclone(&["check", &local.to_string_lossy(), "store:raw/mixed"])?;
    fixture.copy("$RAW/mixed/", "$RAW/mixed-2/", "")?;
    fixture.copy("$RAW/mixed-2/", "mixed-again/", "verify read_back")?;
    for name in names {
        ensure!(fixture.workspace.read(format!("mixed-again/{name}"))? == name.as_bytes());
    }
    fs::remove_file(local.join("orders.json"))?;
    fixture
        .copy("mixed/", "$RAW/mixed/", "mirror 50")?
        .expect_output("copied", 0)?
        .expect_output("deleted", 1)?;
    fixture.store.rclone(&["check", &local.to_string_lossy(), "store:raw/mixed"]).map(drop)
}

fn uploads_small_file_with_one_request(fixture: &Fixture<'_>) -> Result<()> {
    for number in 0..10 {
        fixture.workspace.write(format!("small/{number}"), "x")?;
    }
    for (from, to) in [("small/", "$RAW/small/"), ("$RAW/small/", "small-again/")] {
        fixture.copy(from, to, "")?;

        // A SeaweedFS that has just started answers some concurrent writes with 500, and those are retried.
        let expected = 10 + fixture.proxy.server_errors();
        ensure!(fixture.proxy.count("/raw/small/") == expected, "{:#?}", fixture.proxy.requests());
    }
    Ok(())
}

fn resumes_upload_after_kill(fixture: &Fixture<'_>) -> Result<()> {
    // 18 MiB are three parts of up to 8 MiB. Two arrive before the kill, so the retry uploads one.
    let content = random_bytes(2 * LARGE);
    let file = fixture.workspace.write("big", &content)?;
    fixture.kill_after_parts(2, "big", "$RAW/big")?;
    fixture.copy("big", "$RAW/big", "")?;
    ensure!(fixture.proxy.large_requests() == 1, "{:#?}", fixture.proxy.requests());
    ensure!(fixture.store.get("raw/big")?.body == content);
    if fixture.scheme == "az" {
        azure::ensure_md5(fixture, &file, "raw/big")?;
    }
    Ok(())
}
