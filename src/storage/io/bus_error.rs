//! Turns SIGBUS during a copy from a file mapping into an error.
//!
//! A file can be truncated, or an evicted page can become unreadable, between any check and the access. The handler
//! replaces the mapping that the faulting thread is copying from with zeros, so that the copy completes and is
//! discarded. Every other SIGBUS is treated as it was before the handler was installed.

use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering, compiler_fence};

use memmap2::MmapRaw;

type Handler = extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);

thread_local! {
    /// Address and length of the mapping that this thread is copying from. The handler sets the length to 0.
    static COPYING: [AtomicUsize; 2] = const { [AtomicUsize::new(0), AtomicUsize::new(0)] };
}

/// The action that the handler replaced; `None` if it could not be installed.
static PREVIOUS: OnceLock<Option<libc::sigaction>> = OnceLock::new();

/// Installs the handler once per process. Returns whether it is installed.
pub(super) fn install() -> bool {
    // SAFETY: all zeros is a valid `sigaction`, and the handler has the signature that `SA_SIGINFO` requires.
    let install = || unsafe {
        let [mut action, mut previous]: [libc::sigaction; 2] = std::mem::zeroed();
        action.sa_sigaction = handle as Handler as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        (libc::sigaction(libc::SIGBUS, &action, &mut previous) == 0).then_some(previous)
    };
    PREVIOUS.get_or_init(install).is_some()
}

/// Copies bytes out of a mapping. Returns `None` if they are out of range or unreadable; the mapping must then not be
/// used again.
pub(super) fn copy(map: &MmapRaw, position: usize, bytes: usize) -> Option<Vec<u8>> {
    position.checked_add(bytes).filter(|end| *end <= map.len())?;
    let mut copy = Vec::with_capacity(bytes);
    COPYING.with(|[start, length]| {
        start.store(map.as_ptr() as usize, Ordering::Relaxed);
        length.store(map.len(), Ordering::Relaxed);
        compiler_fence(Ordering::SeqCst);
        // SAFETY: the source is within the mapping, and the copy initialises `bytes` bytes of the capacity.
        unsafe {
            std::ptr::copy_nonoverlapping(map.as_ptr().add(position), copy.as_mut_ptr(), bytes);
            copy.set_len(bytes);
        }
        compiler_fence(Ordering::SeqCst);
        (length.swap(0, Ordering::Relaxed) != 0).then_some(copy)
    })
}

extern "C" fn handle(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`, which holds an address if the kernel raised the signal.
    let address = unsafe { ((*info).si_code > 0).then(|| (*info).si_addr() as usize) };
    if address.is_some_and(replace_mapping) {
        return;
    }
    let previous = PREVIOUS.get().copied().flatten();
    match previous.filter(|action| ![libc::SIG_DFL, libc::SIG_IGN].contains(&action.sa_sigaction)) {
        // SAFETY: with `SA_SIGINFO` the field holds a function of this type.
        Some(action) if action.sa_flags & libc::SA_SIGINFO != 0 => unsafe {
            std::mem::transmute::<usize, Handler>(action.sa_sigaction)(signal, info, context);
        },
        // SAFETY: without `SA_SIGINFO` the field holds a function that takes the signal number.
        Some(action) => unsafe {
            std::mem::transmute::<usize, extern "C" fn(c_int)>(action.sa_sigaction)(signal);
        },
        // SAFETY: both calls are async-signal-safe.
        None => unsafe {
            libc::signal(signal, libc::SIG_DFL);
            libc::raise(signal);
        },
    }
}

/// Replaces the mapping that this thread is copying from, if it contains the address. Returns whether it did.
fn replace_mapping(address: usize) -> bool {
    COPYING.with(|[start, length]| {
        let (start, length) = (start.load(Ordering::Relaxed), length.swap(0, Ordering::Relaxed));
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED;
        // SAFETY: the range is exactly a mapping that `copy` borrows and that is only read through raw pointers.
        let replace = || unsafe { libc::mmap(start as *mut c_void, length, libc::PROT_READ, flags, -1, 0) };
        address.wrapping_sub(start) < length && replace() != libc::MAP_FAILED
    })
}
