//! The functions through which Rust asks the C library for the time, for randomness and for threads.
//!
//! The linker prefers a program's own function to that of a shared library, so all crates call these.

use std::{
    ffi::{c_int, c_void},
    mem,
    sync::{
        LazyLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use libc::{clockid_t, pthread_attr_t, pthread_t, timespec};

use crate::process::{is_taken_over, now, random_bytes, time_of_day};

/// The number of threads that have been started since the process was taken over.
pub(crate) static STARTED_THREADS: AtomicUsize = AtomicUsize::new(0);

/// Defines a function of the C library. Once the process is taken over, its body runs and may return a
/// result. Otherwise the call goes on to the C library.
macro_rules! replace {
    (fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty $body:block) => {
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            type Function = unsafe extern "C" fn($($type),*) -> $result;
            static ORIGINAL: LazyLock<Function> = LazyLock::new(|| {
                let name = concat!(stringify!($name), "\0");
                // SAFETY: The name ends with a zero byte.
                let address = unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()) };
                assert!(!address.is_null(), "the C library lacks {name}");
                // SAFETY: The C library's function has the signature of its replacement.
                unsafe { mem::transmute::<*mut c_void, Function>(address) }
            });

            if is_taken_over() $body
            // SAFETY: The caller has met the requirements of this same function.
            unsafe { ORIGINAL($($argument),*) }
        }
    };
}

replace! {
    fn clock_gettime(clock: clockid_t, result: *mut timespec) -> c_int {
        let time = if clock == libc::CLOCK_REALTIME { time_of_day() } else { now() };
        let time = timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos().into() };
        // SAFETY: The caller passes the place for the result.
        unsafe { result.write(time) };
        return 0;
    }
}

/// Writes `len` random bytes of the run to `buffer`, which must have room for them.
unsafe fn fill(buffer: *mut u8, len: usize) {
    // SAFETY: The buffer has room for `len` bytes, and the source is a new vector of that length.
    unsafe { buffer.copy_from_nonoverlapping(random_bytes(len).as_ptr(), len) };
}

#[cfg(target_os = "linux")]
replace! {
    fn getrandom(buffer: *mut u8, len: usize, flags: std::ffi::c_uint) -> isize {
        // SAFETY: The caller passes a buffer of that length.
        unsafe { fill(buffer, len) };
        return len as isize;
    }
}

#[cfg(target_os = "macos")]
replace! {
    fn CCRandomGenerateBytes(buffer: *mut u8, len: usize) -> c_int {
        // SAFETY: The caller passes a buffer of that length.
        unsafe { fill(buffer, len) };
        return 0;
    }
}

replace! {
    fn getentropy(buffer: *mut u8, len: usize) -> c_int {
        // SAFETY: The caller passes a buffer of that length.
        unsafe { fill(buffer, len) };
        return 0;
    }
}

replace! {
    fn pthread_create(
        thread: *mut pthread_t,
        attributes: *const pthread_attr_t,
        start: extern "C" fn(*mut c_void) -> *mut c_void,
        argument: *mut c_void
    ) -> c_int {
        STARTED_THREADS.fetch_add(1, Relaxed);
    }
}
