//! Compiles the init of containers, which both runtimes use. It is not a Cargo target, because it
//! needs its own panic strategy and linker options in every profile.

use std::env;
use std::error::Error;
use std::path::Path;
use std::process::Command;

const SOURCE: &str = "container-init/main.rs";
const OPTIONS: [&str; 6] = [
    "opt-level=s",
    "panic=abort",
    "strip=symbols",
    "relocation-model=static",
    "link-arg=-nostdlib",
    "link-arg=-static",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=container-init");
    let target = env::var("TARGET")?;
    let mut rustc = Command::new(env::var("RUSTC")?);
    rustc.args([SOURCE, "--edition=2024", "--target", &target]);
    rustc.args(OPTIONS.map(|option| format!("-C{option}")));
    // The program links no library, so the host's linker suffices unless the architecture differs.
    if !target.starts_with(env::consts::ARCH)
        && let Ok(linker) = env::var("RUSTC_LINKER")
    {
        rustc.arg(format!("-Clinker={linker}"));
    }
    let status = rustc.arg("-o").arg(Path::new(&env::var("OUT_DIR")?).join("container-init")).status()?;
    if status.success() { Ok(()) } else { Err(format!("cannot compile {SOURCE}: {status}").into()) }
}
