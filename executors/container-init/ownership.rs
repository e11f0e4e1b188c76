//! The `own` form of the init, which is like `chown -R --reference`.
//!
//! A container can leave files that belong to other users, which an agent that is not root can neither read
//! nor delete. The agent therefore runs this code in a container, to make the files its own again. Symlinks
//! are never followed, and errors on single files are ignored.
//!
//! The program has no C library and no allocator, so it makes raw system calls with buffers on the stack.

use core::mem::MaybeUninit;

use crate::{AT_FDCWD, Text, exit, number, syscall, syscall5};

const AT_SYMLINK_NOFOLLOW: usize = 0x100;
const STATX_BASIC_STATS: usize = 0x7ff;
/// `O_DIRECTORY | O_NOFOLLOW`.
const OPEN_REAL_DIR: usize = if cfg!(target_arch = "aarch64") { 0o140_000 } else { 0o600_000 };
/// Keeps the recursion within the stack.
const DEPTH_MAX: usize = 2_048;
/// The positions of `d_reclen` and `d_name` in an entry from getdents64(2).
const LENGTH_OFFSET: usize = 16;
const NAME_OFFSET: usize = 19;

/// The `struct statx` of statx(2).
#[repr(C, align(8))]
struct FileStatus {
    start: [u32; 5],
    owner: Owner,
    rest: [u32; 57],
}

#[repr(C)]
#[derive(Clone, Copy)]
struct Owner {
    user: u32,
    group: u32,
}

/// Gives the files in `dir` to the owner of `model`, and exits.
pub fn take_back(only_from_root: bool, model: Text, dir: Text) -> ! {
    let Some(owner) = owner_of(AT_FDCWD as usize, model) else { exit(1) };
    change_tree(AT_FDCWD as usize, dir, owner, only_from_root, 0);
    exit(0)
}

fn owner_of(dir: usize, name: Text) -> Option<Owner> {
    let mut status = MaybeUninit::<FileStatus>::uninit();
    let status = status.as_mut_ptr();
    // SAFETY: the kernel validates the name, and initializes `status` if the call succeeds.
    unsafe {
        let result = syscall5(
            number::STATX,
            dir,
            name as usize,
            AT_SYMLINK_NOFOLLOW,
            STATX_BASIC_STATS,
            status as usize,
        );
        if result == 0 { Some((*status).owner) } else { None }
    }
}

/// Changes the owner of the entry `name` in the open directory `parent`, and of everything below it.
fn change_tree(parent: usize, name: Text, to: Owner, only_from_root: bool, depth: usize) {
    let mut buffer = MaybeUninit::<[u64; 128]>::uninit();
    let capacity = size_of_val(&buffer);
    let entries = buffer.as_mut_ptr().cast::<u8>();

    // SAFETY: the kernel validates the name, and fills the buffer with whole, aligned entries whose names end with NUL.
    unsafe {
        if !only_from_root || matches!(owner_of(parent, name), Some(Owner { user: 0, .. })) {
            syscall5(
                number::FCHOWNAT,
                parent,
                name as usize,
                to.user as usize,
                to.group as usize,
                AT_SYMLINK_NOFOLLOW,
            );
        }
        if depth == DEPTH_MAX {
            return;
        }

        // The open fails for anything but a directory, which ends the recursion.
        let dir @ 0.. = syscall(number::OPENAT, parent, name as usize, OPEN_REAL_DIR, 0) else { return };

        while let length @ 1.. = syscall(number::GETDENTS64, dir as usize, entries as usize, capacity, 0) {
            let mut entry = entries;
            while entry < entries.offset(length) {
                let child = entry.add(NAME_OFFSET);
                let is_dots =
                    *child == b'.' && (*child.add(1) == 0 || (*child.add(1) == b'.' && *child.add(2) == 0));
                if !is_dots {
                    change_tree(dir as usize, child, to, only_from_root, depth + 1);
                }
                entry = entry.add(usize::from(*entry.add(LENGTH_OFFSET).cast::<u16>()));
            }
        }
        syscall(number::CLOSE, dir as usize, 0, 0, 0);
    }
}
