//! The limit on the open files of the process.
//!
//! Shells and service managers set 1,024, because some programs keep descriptors in fixed arrays. They let
//! other programs raise the limit. An agent has a file open for each task, a server one for each session.

use std::io;
use std::sync::OnceLock;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The limit before the first call of [`raise`]. Static, because the limit belongs to the whole process.
static BEFORE: OnceLock<u64> = OnceLock::new();

/// Raises the limit as far as the operator allows. Returns the limit with which this process was started, for
/// the programs that this process starts. Can be called more than once.
///
/// # Errors
/// When the kernel refuses.
pub fn raise() -> io::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if soft < hard {
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
    }
    Ok(*BEFORE.get_or_init(|| soft))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bound_is_raised_as_far_as_allowed_and_the_old_one_is_remembered() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, 512, hard).unwrap();
        assert_eq!(raise().unwrap(), 512);
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard, hard));
        assert_eq!(raise().unwrap(), 512);
    }
}
