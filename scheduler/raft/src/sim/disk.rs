//! An in-memory disk with fault injection. After a power failure, each unsynced write may be lost, torn or
//! persisted.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use redb::{BackendError, StorageBackend};

use crate::driver::splitmix64;

/// Sector writes are atomic; larger writes can be torn.
const SECTOR: usize = 512;

/// The faults to inject.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Faults {
    /// Acknowledge fsync without persisting anything. This is an injected bug that tests must detect.
    pub ignores_fsync: bool,
    /// Disk size in bytes. Writes beyond it fail.
    pub capacity: Option<u64>,
    pub fail_next_sync: bool,
    /// Lose power after this many more writes and syncs. Later ones fail until [`SimDisk::crash`] is called.
    pub power_loss_after: Option<u64>,
}

/// A simulated disk. Clones share the same disk. [`SimDisk::backend`] opens it.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
}

#[derive(Default)]
struct DiskState {
    durable: Vec<u8>,
    current: Vec<u8>,
    unsynced: Vec<Change>,
    faults: Faults,
    random: u64,
    /// Incremented on each crash, to invalidate backends opened before it.
    generation: u64,
}

enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

/// An open handle to a [`SimDisk`].
#[derive(Debug)]
pub struct SimBackend {
    disk: SimDisk,
    generation: u64,
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.lock();
        f.debug_struct("SimDisk")
            .field("bytes", &state.current.len())
            .field("unsynced", &state.unsynced.len())
            .finish_non_exhaustive()
    }
}

impl SimDisk {
    /// Creates an empty disk. The seed determines how it fails.
    pub fn new(seed: u64) -> Self {
        Self { state: Arc::new(Mutex::new(DiskState { random: seed, ..DiskState::default() })) }
    }

    /// Creates a disk with the given contents.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let state = DiskState { durable: bytes.to_vec(), current: bytes.to_vec(), ..DiskState::default() };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Opens the disk as a redb backend, which is valid until the next crash.
    pub fn backend(&self) -> SimBackend {
        SimBackend { disk: self.clone(), generation: self.lock().generation }
    }

    pub fn set_faults(&self, faults: Faults) {
        self.lock().faults = faults;
    }

    /// Simulates a power failure: each unsynced sector is either persisted or lost.
    pub fn crash(&self) {
        let mut state = self.lock();
        state.generation += 1;
        state.faults = Faults::default();

        let mut image = std::mem::take(&mut state.durable);
        for change in std::mem::take(&mut state.unsynced) {
            match change {
                Change::Length(length) => {
                    if state.next_random().is_multiple_of(2) {
                        image.resize(length, 0);
                    }
                }
                Change::Write { offset, bytes } => state.tear(&mut image, offset, &bytes),
            }
        }

        state.current.clone_from(&image);
        state.durable = image;
    }

    /// Simulates a process kill without a power failure: all writes are persisted.
    pub fn kill(&self) {
        let mut state = self.lock();
        state.generation += 1;
        state.durable = state.current.clone();
        state.unsynced.clear();
    }

    /// Flips the bit at this offset from the start of the disk, to simulate bit rot.
    pub fn flip(&self, bit: usize) {
        let mut state = self.lock();
        let byte = bit / 8;
        let mask = 1u8 << (bit % 8);
        state.durable[byte] ^= mask;
        state.current[byte] ^= mask;
    }

    /// Returns the current contents, including unsynced writes.
    pub fn bytes(&self) -> Vec<u8> {
        self.lock().current.clone()
    }

    /// The number of changes that are not synced.
    pub fn unsynced(&self) -> usize {
        self.lock().unsynced.len()
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().expect("the disk lock is not poisoned")
    }
}

impl DiskState {
    fn next_random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        splitmix64(self.random)
    }

    /// Applies to `image` those sectors of an unsynced write that survive a power failure.
    fn tear(&mut self, image: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
        // Most writes are persisted entirely or not at all; some are torn.
        let outcome = self.next_random() % 3;
        let mut done = 0;
        while done < bytes.len() {
            let start = offset + done;
            let sector_end = (start / SECTOR + 1) * SECTOR;
            let length = (sector_end - start).min(bytes.len() - done);

            let keep = match outcome {
                0 => true,
                1 => false,
                _ => self.next_random().is_multiple_of(2),
            };
            if keep {
                put(image, start, &bytes[done..done + length]);
            }
            done += length;
        }
    }
}

impl SimBackend {
    fn state(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let state = self.disk.lock();
        if state.generation != self.generation {
            return Err(io::Error::other("this host has crashed"));
        }
        Ok(state)
    }

    /// Locks the disk for a modification. Fails after a power loss.
    fn powered(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.state()?;
        match &mut state.faults.power_loss_after {
            Some(0) => Err(io::Error::other("simulated power failure")),
            Some(left) => {
                *left -= 1;
                Ok(state)
            }
            None => Ok(state),
        }
    }
}

impl StorageBackend for SimBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(length(self.state()?.current.len()))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.state()?;
        let offset = position(offset);
        let Some(bytes) = state.current.get(offset..offset + out.len()) else {
            return Err(BackendError::Io(io::ErrorKind::UnexpectedEof.into()));
        };

        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut state = self.powered()?;
        if state.faults.capacity.is_some_and(|capacity| len > capacity) {
            return Err(BackendError::Io(io::ErrorKind::StorageFull.into()));
        }

        let len = position(len);
        state.current.resize(len, 0);
        state.unsynced.push(Change::Length(len));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.powered()?;
        if std::mem::take(&mut state.faults.fail_next_sync) {
            return Err(io::Error::other("simulated fsync failure").into());
        }
        if state.faults.ignores_fsync {
            return Ok(());
        }

        let DiskState { durable, unsynced, .. } = &mut *state;
        for change in unsynced.drain(..) {
            match change {
                Change::Length(length) => durable.resize(length, 0),
                Change::Write { offset, bytes } => put(durable, offset, &bytes),
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.powered()?;
        let end = offset + length(data.len());
        if state.faults.capacity.is_some_and(|capacity| end > capacity) {
            return Err(BackendError::Io(io::ErrorKind::StorageFull.into()));
        }

        let offset = position(offset);
        put(&mut state.current, offset, data);
        state.unsynced.push(Change::Write { offset, bytes: data.to_vec() });
        Ok(())
    }
}

/// Writes bytes into a disk image, growing it if necessary.
fn put(image: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    image.resize(image.len().max(end), 0);
    image[offset..end].copy_from_slice(bytes);
}

fn position(offset: u64) -> usize {
    usize::try_from(offset).expect("a simulated disk fits in memory")
}

fn length(bytes: usize) -> u64 {
    u64::try_from(bytes).expect("length fits in u64")
}
