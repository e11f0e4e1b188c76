//! Images that standard tools have built from generated files and settings run as they do under `docker run`.
//!
//! Each seed yields two trees, of which the second is added on top of the first, and a configuration. `build.sh` turns
//! them into one image per tool. Every image prints its process's settings and everything about its files.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use berth_fuzz::Fuzzer;
use berth_test_support::require_variable;
use berth_types::model::ContainerRuntime::{Engine, RestrictedEngine, Sandbox};
use serde_json::{Value, json};

use super::images::registry::PRELUDE;
use super::images::{Fixture, docker, stdout, with_fixture};
use crate::docker::containers::wait_for_engine;

const BASE: &str = include_str!("images/layers/base.sh");
const BUILD: &str = include_str!("image_tools/build.sh");
const INSPECT: &str = include_str!("image_tools/inspect.sh");

/// The tags that `build.sh` pushes.
const PUSHED: [&str; 6] = ["buildah", "umoci", "crane", "gnu-tar", "pax-xz", "pax-bzip2"];
/// The names that it puts into `image_dir` or pushes in a form that older engines lack, each with the pushed tag that has
/// the same contents.
const COPIES: [(&str, &str); 6] = [
    ("layout", "buildah"),
    ("layout:test", "umoci"),
    ("single", "crane"),
    ("oci-archive", "umoci"),
    ("docker-archive", "buildah"),
    ("REGISTRY:zstd", "buildah"),
];

/// Scripts that create the file `$f`. Every tree has all of them.
const FILES: [&str; 12] = [
    r#": > "$f""#,
    r#"seq 100000 | head -c $size > "$f""#,
    r#"seq 100000 | head -c $size > "$f"; ln "$f" "$f.link"; ln "$f" hard$size"#,
    r#"truncate -s 1M "$f"; seq $size >> "$f"; truncate -s 3M "$f""#,
    r#"mkfifo "$f""#,
    r#"mkdir "$f""#,
    r#"ln -s /etc/passwd "$f""#,
    r#"ln -s "../$(seq -s / 60)" "$f""#,
    r#"echo set-id > "$f"; mode=6755"#,
    // Both values contain a line feed.
    r#"echo capable > "$f"; attribute() { setcap cap_dac_override,cap_fowner=ep "$f"; }"#,
    r#"echo noted > "$f"; attribute() { setfattr -n user.note -v "$(printf '\n15 path=forged\nx')" "$f"; }"#,
    r#"echo binary > "$f"; attribute() { setfattr -n user.bytes -v 0x00ff3d20 "$f"; }"#,
];

fn one_of<T: Copy>(fuzzer: &mut Fuzzer, items: &[T]) -> T {
    items[fuzzer.below(items.len())]
}

/// Returns a script that fills the current directory. Names repeat among trees, so that an upper one replaces files.
fn generate_tree(fuzzer: &mut Fuzzer) -> String {
    let long = "long".repeat(30);
    let deep = format!("{long}/{long}/{long}");
    let mut script = String::new();
    for (number, create) in FILES.iter().enumerate() {
        let dir = one_of(fuzzer, &[".", "a", "a/b c", &deep]);
        let name = one_of(fuzzer, &["file", "é ü=", "line\nfeed", &long]);
        let size = one_of(fuzzer, &[1, 511, 512, 513, 70_000]);
        let owner = one_of(fuzzer, &["0:0", "1000:50", "65534:1000", "70000:3000000"]);
        let mode = one_of(fuzzer, &["644", "755", "664", "1777"]);
        let time = one_of(fuzzer, &["1", "1700000000", "1700000000.25", "4200000000"]);
        let _ = writeln!(
            script,
            r#"mkdir -p '{dir}'; f='{dir}/{name}{number}' size={size} mode={mode}; attribute() {{ :; }}
            {create}
            chown -h {owner} "$f"; test -L "$f" || chmod $mode "$f"; attribute; touch -hd @{time} "$f""#
        );
    }
    script
}

/// Builds all images in `dir`.
fn build(fuzzer: &mut Fuzzer, dir: &Path, repository: &str, crane: &Path) -> Result<()> {
    fs::write(dir.join("inspect"), INSPECT)?;
    let script = format!(
        "{PRELUDE}\nmkdir -p base lower/data upper/data\n(cd base\n{BASE}\n)\n(cd lower/data\n{})\n(cd upper/data\n{})\n{BUILD}",
        generate_tree(fuzzer),
        generate_tree(fuzzer)
    );

    let mut command = Command::new("sh");
    command.args(["-ec", &script]).current_dir(dir).env("repository", repository).env("crane", crane);
    command.env("user", one_of(fuzzer, &["root", "app", "1000:50", "app:staff", "4242"]));
    command.env("work_dir", one_of(fuzzer, &["/", "/data", "/home/app"]));
    command.env("variable", one_of(fuzzer, &["NOTE=", "NOTE=a=b", "NOTE=two words", "NOTE=é"]));
    command.env("argument", one_of(fuzzer, &["plain", "two words", "é"]));
    stdout(&mut command).map(drop)
}

/// A task, and what it must print.
struct Case {
    task: Value,
    expected: String,
}

impl Case {
    fn new(image: &str, expected: String) -> Case {
        Case { task: json!({ "container": { "image": image } }), expected }
    }
}

/// Runs the cases, and returns how their outputs differ.
fn differences(fixture: &Fixture<'_>, cases: &[Case]) -> Result<Vec<String>> {
    let mut tasks = Vec::from_iter(cases.iter().map(|case| case.task.clone()));
    for (number, task) in tasks.iter_mut().enumerate() {
        task["name"] = json!(format!("t{number}"));
    }
    let run = fixture.start(&tasks)?;
    let mut problems = Vec::from_iter(fixture.wait(&run).err().map(|error| error.to_string()));

    for (number, Case { task, expected }) in cases.iter().enumerate() {
        let actual = fixture.output(&run, &format!("t{number}")).unwrap_or_else(|error| error.to_string());
        if actual != *expected {
            let only_in = |text: &str, other: &str| {
                let lines = text.lines().filter(|line| !other.lines().any(|known| known == *line));
                Vec::from_iter(lines.take(4)).join("\n")
            };
            let [missing, surplus] = [only_in(expected, &actual), only_in(&actual, expected)];
            problems.push(format!("{task}\nonly under Docker:\n{missing}\nonly under Berth:\n{surplus}"));
        }
    }
    Ok(problems)
}

fn docker_run(options: &[&str], image: &str) -> Result<String> {
    let output = docker(&[&["run", "--rm", "--network=none"], options, &[image]].concat())?;
    for expected in ["security.capability=", "user.note=", "fifo", "symbolic link", "6755"] {
        ensure!(output.contains(expected), "{image} has no {expected}:\n{output}");
    }
    Ok(output)
}

#[test]
fn generated_images_match_docker() {
    let Some(crane) = require_variable("BERTH_TEST_CRANE") else { return };
    with_fixture(async |fixture| {
        for mut fuzzer in berth_fuzz::cases(3) {
            let dir = tempfile::tempdir()?;
            let repository = fixture.registry.name("").trim_end_matches(':').to_owned();
            build(&mut fuzzer, dir.path(), &repository, &crane)?;
            compare(fixture, dir.path(), &repository)
                .await
                .map_err(|error| error.context(format!("{fuzzer:?}")))?;
        }
        Ok(())
    });
}

async fn compare(fixture: &mut Fixture<'_>, dir: &Path, repository: &str) -> Result<()> {
    // The restricted engine does not apply an image's user, so its tasks ask for root and for a way to read every file.
    // It also adds them to the group of their run.
    let security = json!({ "user": 0, "capabilities": ["DAC_READ_SEARCH"] });
    let as_restricted = ["--user=0:0", "--cap-drop=ALL", "--cap-add=DAC_READ_SEARCH", "--env=NO_GROUPS=1"];

    let [mut pushed, mut copies, mut restricted] = [const { Vec::new() }; 3];
    for tag in PUSHED {
        let image = format!("{repository}:{tag}");
        docker(&["pull", &image])?;
        let expected = docker_run(&[], &image)?;
        for (name, _) in COPIES.iter().filter(|(_, original)| *original == tag) {
            copies.push(Case::new(&name.replace("REGISTRY", repository), expected.clone()));
        }
        pushed.push(Case::new(&image, expected));

        let mut case = Case::new(&image, docker_run(&as_restricted, &image)?);
        case.task["security"] = security.clone();
        case.task["env"] = json!({ "NO_GROUPS": "1" });
        restricted.push(case);

        // Otherwise the engine would skip the layers that Berth has it load.
        docker(&["rmi", &image])?;
    }

    // A root file system has no configuration. Its reference is the same directory, packed by GNU tar.
    let imported = format!("{repository}:imported");
    docker(&["import", &dir.join("rootfs.tar").to_string_lossy(), &imported])?;
    let mut case = Case::new("rootfs", docker_run(&["--entrypoint=/inspect"], &imported)?);
    case.task["container"]["command"] = json!(["/inspect"]);
    copies.push(case);
    docker(&["rmi", &imported])?;

    let env = [
        ("BERTH_POLICY_IMAGE_DIR", dir.join("images").display().to_string()),
        ("BERTH_POLICY_USERS", r#"[{ uid = 0, tenants = ["default"] }]"#.to_owned()),
        ("BERTH_POLICY_CAPABILITIES", r#"[{ name = "DAC_READ_SEARCH", tenants = ["default"] }]"#.to_owned()),
    ];
    let mut problems = Vec::new();
    for (runtime, cases) in
        [(Sandbox, &pushed), (Sandbox, &copies), (RestrictedEngine, &restricted), (Engine, &pushed)]
    {
        fixture.restart_agent(runtime, &env).await?;
        if runtime != Sandbox {
            wait_for_engine(fixture.cluster, true).await?;
        }
        problems.extend(differences(fixture, cases)?.iter().map(|problem| format!("{runtime:?}: {problem}")));
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n\n"));
    Ok(())
}
