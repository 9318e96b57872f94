//! Derives the process's randomness from the seed, and its time of day from the simulation's time.
//!
//! tokio picks the branch of a `select!` and std orders a `HashMap` by numbers from `getrandom(3)`. std calls it by
//! a weak symbol so that it can be replaced; here it is. Each thread has numbers of its own, so that a seed that
//! runs in a thread of its own always sees the same ones.

use std::{
    cell::{Cell, RefCell},
    mem, slice,
    sync::OnceLock,
};

use crate::{host::MORNING, random::Random};

thread_local! {
    static NUMBERS: RefCell<Random> = const { RefCell::new(Random::new(0)) };
    /// Unix time, milliseconds; `None` in a thread that has the real clock.
    static TIME_OF_DAY: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Gives the calling thread the random numbers of `seed`.
pub(crate) fn seed(seed: u64) {
    NUMBERS.set(Random::new(seed));
}

/// Fills `buffer` as `getrandom(3)` does, with numbers of the calling thread.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    // SAFETY: the caller guarantees `length` writable bytes, as getrandom(3) requires.
    let buffer = unsafe { slice::from_raw_parts_mut(buffer, length) };
    NUMBERS.with_borrow_mut(|numbers| {
        for byte in buffer {
            *byte = numbers.next().to_le_bytes()[0];
        }
    });
    length.cast_signed()
}

/// Sets the calling thread's time of day to `now` after the start of the simulation.
pub(crate) fn set_time(now: u64) {
    TIME_OF_DAY.set(Some(MORNING + now));
}

/// `clock_gettime(2)`, with the calling thread's time of day.
///
/// # Safety
/// `time` must be valid for writes.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    type ClockGettime = unsafe extern "C" fn(libc::clockid_t, *mut libc::timespec) -> libc::c_int;
    // The system call would take a fifth of a run's time.
    static REAL: OnceLock<ClockGettime> = OnceLock::new();
    let Some(ms) = TIME_OF_DAY.get().filter(|_| clock == libc::CLOCK_REALTIME) else {
        // SAFETY: the C library has a function of this name and type.
        let real = REAL.get_or_init(|| unsafe {
            mem::transmute::<*mut libc::c_void, ClockGettime>(libc::dlsym(
                libc::RTLD_NEXT,
                c"clock_gettime".as_ptr(),
            ))
        });
        // SAFETY: the caller guarantees what that requires.
        return unsafe { real(clock, time) };
    };
    let (tv_sec, tv_nsec) = (
        (ms / 1_000).cast_signed(),
        (ms % 1_000 * 1_000_000).cast_signed(),
    );
    // SAFETY: the caller guarantees that it is writable.
    unsafe { time.write(libc::timespec { tv_sec, tv_nsec }) };
    0
}
