//! Tests that the CLI evaluates a Python job file with the project's dependencies.
//!
//! The job file imports `greeting`, which exists only as a local wheel of version 1.0. Validation therefore
//! succeeds only if the CLI has found a declaration of that dependency and installed it.

use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::require_variable;

use crate::cli::command_line::check_output;
use crate::harness::{exit, programs};

const BUILD_WHEEL: &str = r#"
import zipfile
with zipfile.ZipFile("greeting-1.0-py3-none-any.whl", "w") as wheel:
    wheel.writestr("greeting.py", "")
    wheel.writestr("greeting-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: greeting\nVersion: 1.0\n")
    wheel.writestr("greeting-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
    wheel.writestr("greeting-1.0.dist-info/RECORD", "")
"#;
const FLOWS: &str = "import berth, greeting\n@berth.task\ndef work(): pass\n@berth.job\ndef flow(): work()\n";

#[test]
fn uv_installs_declared_dependencies_unless_there_is_a_virtualenv() -> Result<()> {
    let Some(uv_dir) = require_variable("BERTH_TEST_UV") else { return Ok(()) };
    let uv_dir = uv_dir.display();

    // Packages come only from a local directory, in which the test builds a wheel.
    let home = tempfile::tempdir()?;
    let project = home.path().join("project");
    let config = home.path().join("uv.toml");
    fs::create_dir(&project)?;
    fs::write(&config, format!("no-index = true\nfind-links = [{:?}]\n", home.path()))?;
    ensure!(Command::new("python3").args(["-c", BUILD_WHEEL]).current_dir(&home).status()?.success());

    let path = format!("{uv_dir}:{}", env::var("PATH")?);
    let run = |command: &mut Command| {
        command.current_dir(&project).env("PATH", &path).env_remove("VIRTUAL_ENV");
        command.env("UV_CONFIG_FILE", &config).env("UV_CACHE_DIR", home.path().join("cache")).output()
    };

    let validate = |exit: i32, expected: &str| {
        let files = fs::read_dir(&project)?.count();
        let output = run(programs::command("berth").args(["job", "validate", "--offline", "flows.py"]))?;
        ensure!(fs::read_dir(&project)?.count() == files, "the project was modified");
        check_output(&output, exit, &[expected])
    };
    let script = format!("# /// script\n# dependencies = ['greeting', 'berth']\n# ///\n{FLOWS}");

    // The rows are cumulative: each writes one file, and keeps the others. A `pyproject.toml` without a
    // `[project]` table leaves `requirements.txt` in effect.
    for (file, text, exit, expected) in [
        ("flows.py", script.as_str(), exit::OK, "valid"),
        ("flows.py", FLOWS, exit::INVALID_SPEC, "No module named 'greeting'"),
        ("requirements.txt", "greeting\nberth", exit::OK, "valid"),
        ("pyproject.toml", "[tool.ruff]", exit::OK, "valid"),
        ("requirements.txt", "greeting==2", exit::INVALID_SPEC, "greeting==2"),
        ("requirements.txt", "", exit::INVALID_SPEC, "No module named 'greeting'"),
        (
            "pyproject.toml",
            "[project]\nname = 'p'\nversion = '1'\ndependencies = ['greeting']",
            exit::OK,
            "valid",
        ),
    ] {
        fs::write(project.join(file), text)?;
        validate(exit, expected).with_context(|| format!("{file}: {text}"))?;
    }
    check_output(&run(Command::new("uv").arg("lock"))?, exit::OK, &[])?;
    validate(exit::OK, "valid")?;

    // An existing virtualenv is used as it is, and this one is empty.
    check_output(&run(Command::new("uv").arg("venv"))?, exit::OK, &[])?;
    validate(exit::INVALID_SPEC, ".venv/bin/python failed")
}
