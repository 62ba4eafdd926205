//! Hints to the kernel's scheduler. They need no privilege, and nothing depends on them.

/// The shortest time slice that the kernel accepts, in nanoseconds.
const SLICE_NS: u64 = 100_000;

/// Asks for short time slices for the calling thread. Its share of the CPU stays the same, but since Linux 6.12 it runs
/// sooner after a wake-up. The policy and the nice value that an operator has set are kept.
pub fn prefer_short_slices() {
    adjust(|attributes| attributes.sched_runtime = SLICE_NS);
}

/// Lets every other thread preempt the calling one immediately. This cannot be undone.
pub(super) fn run_when_idle() {
    adjust(|attributes| attributes.sched_policy = libc::SCHED_IDLE as u32);
}

fn adjust(change: impl FnOnce(&mut libc::sched_attr)) {
    const BYTES: usize = size_of::<libc::sched_attr>();
    // SAFETY: `sched_attr` consists of integers, so zeros are valid. Both calls access at most `BYTES` bytes of it.
    unsafe {
        let mut attributes: libc::sched_attr = std::mem::zeroed();
        let is_read = libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, BYTES, 0) == 0;
        if is_read && attributes.sched_policy == libc::SCHED_OTHER as u32 {
            change(&mut attributes);
            libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0);
        }
    }
}
