//! The io_uring backend. All writes and syncs of a group commit are submitted with one system call, and one system call
//! waits for completions, a timeout and wake-ups from other threads.
//!
//! A write becomes durable in one of two ways (`SyncMode`). Either it has the flag `RWF_DSYNC`, and the kernel
//! completes it only when the data is on stable storage. Or it is submitted together with an fdatasync and the flag
//! `IO_LINK`, and the kernel starts the sync only after the write has fully succeeded. `WriteProgress` checks every
//! result, repeats the remainder of a short write, and reports success only after the final sync. If the kernel accepts
//! only part of the submission queue, a link may have been broken, so every pending sync is repeated. Reads run on a
//! separate thread (`pool`).
//!
//! Invariants:
//! - `slots` owns the file and the buffer of a write until all of its results have arrived. Dropping the ring waits for
//!   them; if it cannot wait, it leaks the memory instead of freeing it.
//! - Only the thread that created the ring uses it. The kernel is told so, and the type is not `Send`.
//! - The queues cannot overflow, because they have two entries for every slot and one for the waker.
//!
//! `SQPOLL`, `IO_DRAIN` and `IO_HARDLINK` are deliberately not used. A hard link would run the sync even after a failed
//! write.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use io_uring::types::{Fd, FsyncFlags, SubmitArgs, Timespec};
use io_uring::{IoUring, Probe, opcode, squeue};
use rustix::io::{Errno, ReadWriteFlags};

use super::fs::check_aligned;
use super::pool::{IoJob, IoPool};
use super::progress::{SyncMethod, WriteProgress, WriteStep};
use super::{AlignedBuf, Completion, DirectFile, ReadAt, Ring, SyncMode, Waker, ring_is_full, with_path};

/// Maximum size of one write entry. The kernel's own limit is just below 2 GiB.
const MAX_WRITE_BYTES: usize = 1 << 30;

/// Maximum number of unfinished operations. With two entries each and one for the waker, the queue stays within the
/// kernel's limit of 32768 entries.
const MAX_CAPACITY: usize = 8192;

/// Maximum number of consecutive attempts to submit the queue before the ring counts as unusable.
const MAX_RETRIES: usize = 100;

/// The number of low bits in an entry's user data that hold its kind. The remaining bits are the index into `slots`.
const KIND_BITS: u32 = 2;
const KIND_WRITE: u64 = 0;
const KIND_SYNC: u64 = 1;
const KIND_WAKE: u64 = 2;
const KIND_NOP: u64 = 3;

/// A `Ring` that uses io_uring. It must be created, used and dropped on one thread.
pub(crate) struct UringRing {
    ring: IoUring,
    mode: SyncMode,
    waker: Waker,
    /// The buffer into which the kernel reads the eventfd's counter.
    wake_counter: Box<[u8; 8]>,
    wake_read_pending: bool,
    /// The unfinished writes. `free` lists the indices of the empty slots.
    slots: Vec<Option<UringWrite>>,
    free: Vec<usize>,
    /// The number of unfinished writes and reads.
    unfinished: usize,
    /// Completions that the next `wait` returns: those of rejected operations, and those collected during a submission.
    undelivered: Vec<Completion>,
    /// The thread for reads, which the first read starts.
    reader: Option<IoPool>,
    reads: Vec<IoJob>,
    _one_thread: PhantomData<*const ()>,
}

struct UringWrite {
    file: Arc<DirectFile>,
    data: Arc<AlignedBuf>,
    position: u64,
    token: u64,
    progress: WriteProgress,
}

impl UringRing {
    /// Sets up a ring and tests it. At most `capacity` operations (1..=8192) may be unfinished; any further one
    /// completes with an error without being executed. Call it on the thread that will use the ring.
    ///
    /// # Errors
    /// The kernel's error, usually ENOSYS, EPERM or ENOMEM, or `Unsupported` before Linux 5.11. The caller can then
    /// fall back to threads.
    pub(crate) fn new(capacity: usize, mode: SyncMode) -> io::Result<UringRing> {
        let capacity = capacity.clamp(1, MAX_CAPACITY);
        let entries = u32::try_from((2 * capacity + 2).next_power_of_two()).expect("bounded by MAX_CAPACITY");
        let mut ring = UringRing {
            ring: build(entries)?,
            mode,
            waker: Waker::new()?,
            wake_counter: Box::new([0; 8]),
            wake_read_pending: false,
            slots: (0..capacity).map(|_| None).collect(),
            free: (0..capacity).rev().collect(),
            unfinished: 0,
            undelivered: Vec::new(),
            reader: None,
            reads: Vec::new(),
            _one_thread: PhantomData,
        };
        ring.self_test()?;
        Ok(ring)
    }

    /// Checks that the kernel supports the required operations, and runs one no-op, because a system may allow creating
    /// a ring but not using it.
    fn self_test(&mut self) -> io::Result<()> {
        let unsupported = |what: &str| {
            io::Error::new(io::ErrorKind::Unsupported, format!("this kernel's io_uring has no {what}"))
        };
        if !self.ring.params().is_feature_ext_arg() {
            return Err(unsupported("timeout on waiting"));
        }
        let mut probe = Probe::new();
        self.ring.submitter().register_probe(&mut probe)?;
        for (code, name) in
            [(opcode::Write::CODE, "write"), (opcode::Fsync::CODE, "fsync"), (opcode::Read::CODE, "read")]
        {
            if !probe.is_supported(code) {
                return Err(unsupported(name));
            }
        }
        self.push(&[opcode::Nop::new().build().user_data(KIND_NOP)]);
        self.ring.submit_and_wait(1)?;
        match self.ring.completion().next() {
            Some(entry) if entry.user_data() == KIND_NOP && entry.result() == 0 => Ok(()),
            _ => Err(unsupported("working queue")),
        }
    }

    /// Adds adjacent entries to the submission queue. They always fit, because each write has at most two entries
    /// queued and the waker has one.
    fn push(&mut self, entries: &[squeue::Entry]) {
        // SAFETY: the memory that the entries point to outlives their completions. Buffers and files are in `slots`,
        // the counter is boxed in `self`, and dropping `self` waits for all completions or leaks that memory.
        let pushed = unsafe { self.ring.submission().push_multiple(entries) };
        pushed.expect("the queue has entries for every slot and the waker");
    }

    fn queue_is_empty(&mut self) -> bool {
        self.ring.submission().is_empty()
    }

    /// Queues the entries for the next step of the write in slot `index`. If the write has ended, reports it in `out`
    /// and frees the slot.
    fn issue_step(&mut self, index: usize, step: WriteStep, out: &mut Vec<Completion>) {
        let Some(Some(operation)) = self.slots.get(index) else {
            debug_assert!(false, "a step refers to an empty slot");
            return;
        };
        let fd = Fd(operation.file.as_fd().as_raw_fd());
        let data = |kind: u64| ((index as u64) << KIND_BITS) | kind;
        let sync = opcode::Fsync::new(fd).flags(FsyncFlags::DATASYNC).build().user_data(data(KIND_SYNC));
        let result = match step {
            WriteStep::Wait => return,
            WriteStep::Sync => return self.push(&[sync]),
            WriteStep::Write { from } => {
                let rest = operation.data.as_slice().get(from..).unwrap_or_default();
                let bytes =
                    u32::try_from(rest.len().min(MAX_WRITE_BYTES)).expect("bounded by MAX_WRITE_BYTES");
                let write =
                    opcode::Write::new(fd, rest.as_ptr(), bytes).offset(operation.position + from as u64);
                let write = match self.mode {
                    SyncMode::LinkedFsync => write.build().flags(squeue::Flags::IO_LINK),
                    SyncMode::WriteDsync => {
                        let dsync =
                            i32::try_from(ReadWriteFlags::DSYNC.bits()).expect("RWF_DSYNC fits in an i32");
                        write.rw_flags(dsync).build()
                    }
                };
                let write = write.user_data(data(KIND_WRITE));
                return match self.mode {
                    SyncMode::LinkedFsync => self.push(&[write, sync]),
                    SyncMode::WriteDsync => self.push(&[write]),
                };
            }
            WriteStep::Done => Ok(None),
            WriteStep::Failed(failure) => {
                let bytes = operation.data.len();
                let doing = format!("{} {bytes} bytes at {} of", failure.doing(), operation.position);
                Err(with_path(&failure.error(), &doing, operation.file.path()))
            }
        };
        debug_assert!(!operation.progress.is_outstanding(), "the kernel still has the buffer");
        out.push(Completion { token: operation.token, result });
        if let Some(slot) = self.slots.get_mut(index) {
            *slot = None;
        }
        self.free.push(index);
        self.unfinished -= 1;
    }

    /// Processes all available completions, without entering the kernel.
    fn reap(&mut self, out: &mut Vec<Completion>) {
        out.append(&mut self.undelivered);
        loop {
            let Some(entry) = self.ring.completion().next() else { break };
            let result = match usize::try_from(entry.result()) {
                Ok(count) => Ok(count),
                Err(_) => Err(Errno::from_raw_os_error(entry.result().wrapping_neg())),
            };
            let kind = entry.user_data() & ((1 << KIND_BITS) - 1);
            if kind == KIND_WAKE {
                self.wake_read_pending = false;
                continue;
            }
            let index = usize::try_from(entry.user_data() >> KIND_BITS).unwrap_or(usize::MAX);
            let Some(Some(operation)) = self.slots.get_mut(index) else {
                debug_assert!(false, "a completion refers to an empty slot");
                continue;
            };
            let step = match kind {
                KIND_WRITE => operation.progress.write_ended(result),
                _ => operation.progress.sync_ended(result.map(|_| ())),
            };
            self.issue_step(index, step, out);
        }
        if let Some(reader) = &self.reader {
            self.unfinished -= reader.take_done(out);
        }
    }

    /// Submits the queue, normally with one system call. With `Some(timeout)`, it also waits for one completion.
    fn enter(&mut self, mut wait: Option<Option<Duration>>) -> io::Result<()> {
        let mut retries = 0;
        loop {
            let submitter = self.ring.submitter();
            let entered = match wait {
                None => submitter.submit(),
                Some(None) => submitter.submit_and_wait(1),
                Some(Some(timeout)) => {
                    let timeout = Timespec::from(timeout);
                    submitter.submit_with_args(1, &SubmitArgs::new().timespec(&timeout))
                }
            };
            let left_over = !self.queue_is_empty();
            match entered {
                Ok(_) if !left_over => return Ok(()),
                Ok(_) => {
                    // The kernel accepted only some entries, and may have separated a write from its linked sync.
                    for operation in self.slots.iter_mut().flatten() {
                        operation.progress.link_in_doubt();
                    }
                }
                Err(error) => match Errno::from_io_error(&error) {
                    Some(Errno::TIME) => return Ok(()),
                    Some(Errno::INTR | Errno::AGAIN | Errno::BUSY) if !left_over => return Ok(()),
                    Some(Errno::INTR | Errno::AGAIN | Errno::BUSY) => {}
                    _ => return Err(error),
                },
            }
            retries += 1;
            if retries >= MAX_RETRIES {
                return Err(io::Error::new(
                    io::ErrorKind::ResourceBusy,
                    format!(
                        "io_uring did not accept all queued operations in {MAX_RETRIES} attempts; try io.backend = threads"
                    ),
                ));
            }
            // The kernel may be rejecting entries because completions have not been collected, so collect them before
            // retrying.
            let mut ended = Vec::new();
            self.reap(&mut ended);
            self.undelivered.append(&mut ended);
            wait = None;
        }
    }

    /// Queues a read of the eventfd, so that a wake-up arrives as an ordinary completion.
    fn queue_wake_read(&mut self) {
        if self.wake_read_pending {
            return;
        }
        let fd = Fd(self.waker.eventfd().as_raw_fd());
        let read = opcode::Read::new(fd, self.wake_counter.as_mut_ptr(), 8).build().user_data(KIND_WAKE);
        self.push(&[read]);
        self.wake_read_pending = true;
    }

    fn hand_over_reads(&mut self) {
        if let Some(reader) = &self.reader {
            reader.hand_over(&mut self.reads);
        }
    }

    /// Whether the kernel has completions that become visible only after a system call.
    fn has_deferred_completions(&mut self) -> bool {
        let queue = self.ring.submission();
        queue.taskrun() || queue.cq_overflow()
    }
}

impl Ring for UringRing {
    type File = DirectFile;

    fn write_sync(&mut self, file: &Arc<DirectFile>, position: u64, data: Arc<AlignedBuf>, token: u64) {
        if let Err(error) = check_aligned(position, data.len()) {
            let error = with_path(&error, "writing", file.path());
            self.undelivered.push(Completion { token, result: Err(error) });
            return;
        }
        let free = if self.unfinished < self.slots.len() { self.free.pop() } else { None };
        let Some((index, slot)) = free.and_then(|index| Some((index, self.slots.get_mut(index)?))) else {
            let error = ring_is_full(self.slots.len());
            self.undelivered.push(Completion { token, result: Err(error) });
            return;
        };
        let sync = match self.mode {
            SyncMode::LinkedFsync => SyncMethod::Linked,
            SyncMode::WriteDsync => SyncMethod::InWrite,
        };
        let (progress, step) = WriteProgress::start(data.len(), sync);
        *slot = Some(UringWrite { file: Arc::clone(file), data, position, token, progress });
        self.unfinished += 1;
        self.issue_step(index, step, &mut Vec::new());
    }

    fn read(&mut self, file: &Arc<dyn ReadAt>, position: u64, bytes: usize, token: u64) {
        let capacity = self.slots.len();
        if self.unfinished >= capacity {
            self.undelivered.push(Completion { token, result: Err(ring_is_full(capacity)) });
            return;
        }
        if self.reader.is_none() {
            match IoPool::start("comb-read", 1, capacity, self.waker.clone()) {
                Ok(reader) => self.reader = Some(reader),
                Err(error) => {
                    let error = with_path(&error, "starting a thread to read", file.path());
                    self.undelivered.push(Completion { token, result: Err(error) });
                    return;
                }
            }
        }
        self.unfinished += 1;
        self.reads.push(IoJob::Read { file: Arc::clone(file), position, bytes, token });
    }

    fn submit(&mut self) -> io::Result<()> {
        self.hand_over_reads();
        if self.queue_is_empty() {
            return Ok(());
        }
        self.enter(None)
    }

    fn wait(&mut self, timeout: Option<Duration>, out: &mut Vec<Completion>) -> io::Result<()> {
        let started = Instant::now();
        let had = out.len();
        self.hand_over_reads();
        let mut woken = self.waker.disarm();
        loop {
            self.reap(out);
            let waited = started.elapsed();
            let left = timeout.map(|timeout| timeout.saturating_sub(waited));
            if woken || out.len() > had || left == Some(Duration::ZERO) {
                // Submit follow-up entries, such as the remainder of a short write, before returning. If there was no
                // completion, also fetch those that the kernel has deferred.
                if !self.queue_is_empty() || (out.len() == had && self.has_deferred_completions()) {
                    self.enter(None)?;
                    self.reap(out);
                }
                return Ok(());
            }
            if waited < self.waker.spin(self.unfinished > 0) {
                if self.has_deferred_completions() || !self.queue_is_empty() {
                    self.enter(Some(Some(Duration::ZERO)))?;
                } else {
                    // The kernel worker that completes the fsync may need this core.
                    std::thread::yield_now();
                }
                woken = self.waker.disarm();
            } else if self.waker.arm() {
                self.waker.set_spin_us(0);
                self.queue_wake_read();
                let entered = self.enter(Some(left));
                woken = self.waker.disarm();
                entered?;
            } else {
                woken = self.waker.disarm();
            }
        }
    }

    fn waker(&self) -> Waker {
        self.waker.clone()
    }

    fn name(&self) -> &'static str {
        "uring"
    }
}

impl Drop for UringRing {
    fn drop(&mut self) {
        // Signal the eventfd, so that its pending read completes.
        self.waker.signal();
        let mut out = Vec::new();
        while self.wake_read_pending || self.slots.iter().any(Option::is_some) {
            if self.enter(Some(None)).is_err() {
                // The ring is unusable, but the kernel may still access this memory, so it must be leaked.
                std::mem::forget(std::mem::take(&mut self.slots));
                std::mem::forget(std::mem::take(&mut self.wake_counter));
                return;
            }
            self.reap(&mut out);
            out.clear();
        }
    }
}

/// Creates the ring with the newest options that the kernel supports for avoiding interruptions of this thread.
fn build(entries: u32) -> io::Result<IoUring> {
    let attempts: [fn(&mut io_uring::Builder); 3] = [
        |builder| {
            builder
                .setup_single_issuer()
                .setup_defer_taskrun()
                .setup_taskrun_flag()
                .setup_submit_all()
                .dontfork();
        },
        |builder| {
            builder.setup_coop_taskrun().setup_taskrun_flag().setup_submit_all();
        },
        |_| {},
    ];
    let mut last = io::Error::from(io::ErrorKind::Unsupported);
    for attempt in attempts {
        let mut builder = IoUring::builder();
        attempt(&mut builder);
        match builder.build(entries) {
            Ok(ring) => return Ok(ring),
            Err(error) => last = error,
        }
        if Errno::from_io_error(&last) != Some(Errno::INVAL) {
            break;
        }
    }
    Err(last)
}
