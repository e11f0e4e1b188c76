//! Prepares the machine for the full suite, or says what it lacks.

use anyhow::{Result, bail};

use crate::command::find;
use crate::docker::{Engine, Life};
use crate::image;
use crate::machine::{Machine, Missing};
use crate::stores;

/// `cargo xtask setup`.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    match arguments {
        [] => {}
        [stop] if stop == "--stop" => return Engine::stop_kept(),
        _ => bail!("setup takes nothing but --stop"),
    }
    let machine = Machine::here();
    if let Err(missing) = guest_tools(machine)? {
        println!("the guest tests lack {}\n  {}", missing.what, missing.install);
    }
    match docker(machine, Life::Kept)? {
        Ok(engine) => {
            println!("a Docker engine answers; for tests started by hand:");
            println!("  export BERTH_TEST_DOCKER_HOST={}", engine.host());
            println!("a private one is ended by: cargo xtask setup --stop");
            engine.keep();
        }
        Err(missing) => println!("the Docker tests lack {}\n  {}", missing.what, missing.install),
    }
    let (found, lacking) = stores::here(machine)?;
    for (variable, program) in found {
        println!("  export {variable}={}", program.display());
    }
    for missing in lacking {
        println!("the tests of copies lack {}\n  {}", missing.what, missing.install);
    }
    Ok(())
}

/// Returns a Docker engine that answers and has the test image. With `CI=true`, an engine is installed and
/// started if there is none. Otherwise an installed engine is started if this user may do that.
pub(crate) fn docker(machine: Machine, life: Life) -> Result<Result<Engine, Missing>> {
    let packages = ["docker.io", "busybox-static", "docker-registry", "iproute2", "iptables"];
    let lacking = |what: &str| Missing { what: what.to_owned(), install: machine.install_command(&packages) };
    let running = Engine::running();
    let engine_here = running.is_some() || find("dockerd").is_some();
    let lacks =
        ["busybox", "docker-registry", "ip", "iptables"].into_iter().find(|program| find(program).is_none());
    if !engine_here || lacks.is_some() {
        if !machine.ci {
            return Ok(Err(lacking(lacks.filter(|_| engine_here).unwrap_or("a Docker engine"))));
        }
        machine.install(&packages)?;
    }
    let engine = match running {
        Some(engine) => engine,
        // The package may have started the system's own engine.
        None => match Engine::running() {
            Some(engine) => engine,
            None if machine.root => Engine::start(life)?,
            None => {
                let what = "a Docker engine that answers (one is installed)".to_owned();
                return Ok(Err(Missing { what, install: "sudo systemctl start docker".to_owned() }));
            }
        },
    };
    image::ensure_imported(engine.socket())?;
    Ok(Ok(engine))
}

/// Checks for the programs that build and run the QEMU guest.
pub(crate) fn guest_tools(machine: Machine) -> Result<Result<(), Missing>> {
    let needed = [("qemu-system-x86_64", "qemu-system-x86"), ("busybox", "busybox-static"), ("cpio", "cpio")];
    machine.provide(&needed)
}
