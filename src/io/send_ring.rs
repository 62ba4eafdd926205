//! Sends to many sockets in one system call, through io_uring.
//!
//! No send waits for its socket, and every result is collected before the call returns. Buffers are therefore only borrowed.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use io_uring::types::Fd;
use io_uring::{IoUring, opcode};

/// Maximum sends per call.
pub(crate) const SENDS_MAX: usize = 64;

/// Created, used and dropped by one thread.
pub(crate) struct SendRing {
    /// `None` if io_uring is not available or has failed.
    ring: Option<IoUring>,
    _one_thread: PhantomData<*const ()>,
}

impl SendRing {
    pub(crate) fn new() -> SendRing {
        SendRing { ring: super::uring::build(SENDS_MAX as u32).ok(), _one_thread: PhantomData }
    }

    pub(crate) fn is_usable(&self) -> bool {
        self.ring.is_some()
    }

    /// Sends the first `SENDS_MAX` buffers, and returns how many bytes of each the kernel accepted.
    ///
    /// Any failure counts as 0 bytes. The caller writes the rest in the ordinary way, which reports the error.
    pub(crate) fn send<'a>(
        &mut self,
        sends: impl Iterator<Item = (BorrowedFd<'a>, &'a [u8])>,
    ) -> [usize; SENDS_MAX] {
        let mut sent = [0; SENDS_MAX];
        let Some(mut ring) = self.ring.take() else { return sent };
        let mut queue = ring.submission();
        for (index, (socket, bytes)) in (0..).zip(sends.take(SENDS_MAX)) {
            let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
            let send = opcode::Send::new(Fd(socket.as_raw_fd()), bytes.as_ptr(), length);
            let entry = send.flags(libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL).build().user_data(index);
            // SAFETY: socket and bytes are borrowed for this call. It returns only when the entry has completed, or has
            // been dropped with the ring before the kernel read it.
            unsafe { queue.push(&entry) }.expect("the queue was empty and holds SENDS_MAX entries");
        }
        let queued = queue.len();
        drop(queue);
        // If the kernel takes only some entries, it does not wait. The queue shows how many it took.
        let _ = ring.submit_and_wait(queued);
        let left = ring.submission().len();
        wait_for(&mut ring, queued - left);
        for result in ring.completion() {
            if let Some(sent) = usize::try_from(result.user_data()).ok().and_then(|index| sent.get_mut(index))
            {
                *sent = usize::try_from(result.result()).unwrap_or(0);
            }
        }
        self.ring = (left == 0).then_some(ring);
        sent
    }
}

/// Waits until the completion queue holds this many results, without submitting anything.
fn wait_for(ring: &mut IoUring, results: usize) {
    while ring.completion().len() < results {
        let flags = io_uring::EnterFlags::GETEVENTS.bits();
        // SAFETY: no argument is passed, and nothing is submitted.
        let waited = unsafe { ring.submitter().enter::<libc::sigset_t>(0, results as u32, flags, None) };
        if let Some(error) = waited.err().filter(|error| error.kind() != io::ErrorKind::Interrupted) {
            // The kernel may still read the buffers, so neither returning nor unwinding is safe.
            tracing::error!(%error, "cannot wait for socket writes; set io.backend=threads to avoid io_uring");
            std::process::abort();
        }
    }
}
