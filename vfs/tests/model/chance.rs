//! Makes a run depend on nothing but its seed.
//!
//! Hash tables, `select!`, `rand` and caches get their entropy and their time from the C library.
//! This module replaces those two functions for the thread that runs the simulation.

use rand::seq::IndexedRandom;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// What all clocks show when a run begins.
const EPOCH: Duration = Duration::from_secs(1_700_000_000);

thread_local! {
    /// The state of the generator, on the simulation's thread.
    static ENTROPY: Cell<Option<u64>> = const { Cell::new(None) };
    static BEGUN: Cell<Option<Instant>> = const { Cell::new(None) };
    /// Each reading moves the C library's clock by a nanosecond, because real clocks never stand.
    static READINGS: Cell<u64> = const { Cell::new(0) };
    static MOMENTS: Cell<u64> = const { Cell::new(0) };
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    let Some(state) = ENTROPY.get() else {
        // SAFETY: The system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as isize };
    };
    let byte = |i: usize| xxhash_rust::xxh3::xxh3_64_with_seed(&i.to_le_bytes(), state);
    // SAFETY: The caller provides `length` bytes.
    (0..length).for_each(|i| unsafe { buffer.add(i).write(byte(i) as u8) });
    ENTROPY.set(Some(byte(length)));
    length as isize
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> i32 {
    if ENTROPY.get().is_none() {
        // SAFETY: The system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as i32 };
    }
    let now = EPOCH + elapsed() + Duration::from_nanos(READINGS.replace(READINGS.get() + 1));
    // SAFETY: The caller provides room for the result.
    unsafe { time.write(libc::timespec { tv_sec: now.as_secs() as i64, tv_nsec: now.subsec_nanos().into() }) };
    0
}

/// Returns the simulated time since the run began.
pub(crate) fn elapsed() -> Duration {
    BEGUN.get().map_or(Duration::ZERO, |begun| begun.elapsed())
}

/// Like [`elapsed`], but no two moments are equal, so they order the events of one instant.
pub(crate) fn moment() -> Duration {
    elapsed() + Duration::from_nanos(MOMENTS.replace(MOMENTS.get() + 1))
}

/// Runs `world` on a paused clock. A panic in any task ends the process.
pub(crate) fn simulate(seed: u64, world: impl AsyncFnOnce() + Send + 'static) {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(1);
    }));
    if let Ok(filter) = std::env::var("EFC_SIM_LOG") {
        efc_common::log::install(&filter, efc_common::log::Format::Text, None).expect("a log filter");
    }
    let run = move || {
        ENTROPY.set(Some(seed));
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).max_blocking_threads(1).build().expect("a runtime");
        tokio::task::LocalSet::new().block_on(&runtime, async {
            BEGUN.set(Some(Instant::now()));
            world().await;
            BEGUN.set(None);
        });
        runtime.shutdown_background();
    };
    // The test's own thread may already have drawn real entropy.
    std::thread::Builder::new().stack_size(16 << 20).spawn(run).expect("a thread").join().expect("the simulation");
}

/// Stops the simulation until the blocking tasks have ended, so that it cannot race with them.
pub(crate) fn finish_blocking_tasks() {
    let (done, wait) = std::sync::mpsc::channel();
    tokio::task::spawn_blocking(move || done.send(()));
    wait.recv().expect("the last blocking task");
}

/// Prints an event with its time.
macro_rules! event {
    ($($text:tt)*) => { println!("@{:>7} {}", $crate::chance::elapsed().as_millis(), format_args!($($text)*)) };
}
pub(crate) use event;

pub(crate) fn one_of<T: Copy>(choices: &[T]) -> T {
    *choices.choose(&mut rand::rng()).expect("a choice")
}

/// Sleeps for up to one of these numbers of milliseconds.
pub(crate) async fn pause(limits: &[u64]) {
    let millis = rand::random_range(0..=one_of(limits));
    sleep(Duration::from_millis(millis)).await;
}
