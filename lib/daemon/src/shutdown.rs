//! Graceful shutdown on SIGINT and SIGTERM.

use std::{fs, io};

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::tasks::Tasks;

/// The exit code after a second Ctrl-C: 128 + SIGINT, following shell convention.
const INTERRUPTED: i32 = 130;

/// Installs the signal handlers. The first SIGINT or SIGTERM starts a graceful shutdown
/// ([`Tasks::begin_shutdown`]). A subsequent SIGINT exits immediately with code 130.
///
/// # Errors
/// Fails if the handlers cannot be installed.
pub fn on_signals(tasks: &Tasks) -> io::Result<()> {
    let interrupt = signal(SignalKind::interrupt())?;
    let terminate = signal(SignalKind::terminate())?;
    tasks.spawn_untracked("shutdown.signals", wait(interrupt, terminate, tasks.clone()));
    Ok(())
}

/// Also starts a graceful shutdown when the terminal closes, unless the process was started with nohup(1).
///
/// # Errors
/// Fails if the handler cannot be installed.
pub fn on_hangup(tasks: &Tasks) -> io::Result<()> {
    // The lowest bit of this mask stands for SIGHUP. See proc_pid_status(5).
    let status = fs::read_to_string("/proc/self/status")?;
    let ignored =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    if ignored.is_some_and(|mask| mask & 1 != 0) {
        return Ok(());
    }

    let mut hangup = signal(SignalKind::hangup())?;
    let stopped = tasks.clone();
    tasks.spawn_untracked("shutdown.hangup", async move {
        hangup.recv().await;
        stopped.begin_shutdown();
    });
    Ok(())
}

#[expect(clippy::exit, reason = "a second Ctrl-C must exit without waiting")]
async fn wait(mut interrupt: Signal, mut terminate: Signal, tasks: Tasks) {
    let name = tokio::select! {
        _ = interrupt.recv() => "SIGINT",
        _ = terminate.recv() => "SIGTERM",
    };
    tracing::info!(signal = name, "shutting down; press Ctrl-C again to exit immediately");
    tasks.begin_shutdown();
    interrupt.recv().await;
    tracing::warn!("received a second SIGINT; exiting immediately");
    std::process::exit(INTERRUPTED);
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::io::{BufRead as _, BufReader};
    use std::process::{Child, Command, Stdio};
    use std::time::Duration;

    use super::{INTERRUPTED, on_signals};
    use crate::tasks::{OnFailure, Tasks};

    /// Environment variable that is set in the child process that receives the signals.
    const CHILD: &str = "BERTH_TEST_SHUTDOWN_CHILD";
    const TEST: &str = "shutdown::tests::first_signal_is_graceful_and_second_sigint_exits";

    #[test]
    fn first_signal_is_graceful_and_second_sigint_exits() {
        if let Ok(mode) = env::var(CHILD) {
            return run_child(&mode);
        }
        let mut orderly = spawn_child("orderly");
        send("-TERM", &orderly);
        assert!(orderly.wait().unwrap().success());

        let mut stuck = spawn_child("stuck");
        send("-INT", &stuck);
        let mut lines = BufReader::new(stuck.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().ends_with("stopping")), "the first signal was not seen");
        send("-INT", &stuck);
        assert_eq!(stuck.wait().unwrap().code(), Some(INTERRUPTED));
    }

    fn run_child(mode: &str) {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let tasks = Tasks::new();
            on_signals(&tasks).unwrap();
            println!("started");
            tasks.stopping().await;
            println!("stopping");
            if mode == "stuck" {
                tasks.spawn("test.stuck", OnFailure::Log, std::future::pending::<()>());
            }
            tasks.shutdown(Duration::from_secs(60)).await.unwrap();
        });
    }

    /// Spawns a child process and waits until it has installed its handlers.
    fn spawn_child(mode: &str) -> Child {
        let mut child = Command::new(env::current_exe().unwrap())
            .args(["--exact", TEST, "--nocapture"])
            .env(CHILD, mode)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(child.stdout.as_mut().unwrap());
        let mut line = String::new();
        while !line.ends_with("started\n") {
            line.clear();
            assert_ne!(output.read_line(&mut line).unwrap(), 0, "the child exited early");
        }
        child
    }

    fn send(signal: &str, child: &Child) {
        let sent = Command::new("kill").args([signal, &child.id().to_string()]).status().unwrap();
        assert!(sent.success());
    }
}
