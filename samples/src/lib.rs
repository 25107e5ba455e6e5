//! Inputs for the tests of parsers: the bytes that version 1.0 wrote, and fuzzing.
//!
//! Every later 1.x must read the files in `samples/1.0`, so never change one. A fuzz target is a
//! test whose name starts with `fuzz_`, and which calls [`fuzz`].

use std::path::PathBuf;

/// The number of damaged copies of each seed that an ordinary test run checks.
const MUTANTS: usize = 500;

/// Returns the content of `samples/1.0/NAME`. To add a sample, run its test with
/// `EFC_ADD_SAMPLES=1`, which stores the result of `make`.
///
/// # Panics
/// Panics if there is no such sample.
pub fn sample(name: &str, make: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("1.0").join(name);
    if !path.exists() && std::env::var_os("EFC_ADD_SAMPLES").is_some() {
        std::fs::write(&path, make()).expect("store the sample");
    }
    std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Passes `seeds` and damaged copies of them to `check`, which panics if a parser misbehaves. Under
/// `./run fuzz`, libFuzzer chooses the inputs, starting from the seeds.
pub fn fuzz(seeds: &[impl AsRef<[u8]>], check: impl Fn(&[u8])) {
    #[cfg(fuzzing)]
    libfuzzer::run(seeds, &check);
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut below = |limit: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % limit
    };
    for seed in seeds.iter().map(AsRef::as_ref) {
        check(seed);
        for _ in 0..MUTANTS {
            let mut bytes = seed.to_vec();
            for _ in 0..=below(3) {
                let at = below(bytes.len() + 1);
                match (below(4), bytes.get_mut(at)) {
                    (0, _) => bytes.truncate(at),
                    (1, _) | (_, None) => bytes.insert(at, below(256) as u8),
                    (_, Some(byte)) => *byte = below(256) as u8,
                }
            }
            check(&bytes);
        }
    }
}

#[cfg(fuzzing)]
mod libfuzzer {
    use std::cell::Cell;
    use std::ffi::{CString, c_char, c_int};

    type Callback = unsafe extern "C" fn(*const u8, usize) -> c_int;

    unsafe extern "C" {
        /// See "Using libFuzzer as a library" in LLVM's documentation.
        fn LLVMFuzzerRunDriver(count: *mut c_int, arguments: *mut *mut *mut c_char, callback: Callback) -> c_int;
    }

    thread_local!(static CHECK: Cell<Option<&'static dyn Fn(&[u8])>> = const { Cell::new(None) });

    /// A panic cannot leave this function. It aborts, and libFuzzer then saves the input.
    unsafe extern "C" fn one(data: *const u8, length: usize) -> c_int {
        // SAFETY: libFuzzer passes a buffer of this length.
        CHECK.get().expect("a check")(unsafe { std::slice::from_raw_parts(data, length) });
        0
    }

    /// Runs libFuzzer with the arguments in `EFC_FUZZ`. The first one is the corpus directory.
    pub(super) fn run(seeds: &[impl AsRef<[u8]>], check: &dyn Fn(&[u8])) {
        let given = std::env::var("EFC_FUZZ").expect("EFC_FUZZ");
        let corpus = given.lines().next().expect("a directory");
        for (number, seed) in seeds.iter().enumerate() {
            std::fs::write(format!("{corpus}/seed-{number}"), seed).expect("store a seed");
        }
        let texts = ["fuzz"].into_iter().chain(given.lines());
        let mut arguments = Vec::from_iter(texts.map(|text| CString::new(text).expect("text").into_raw()));
        // SAFETY: this function never returns, so `check` and the arguments outlive their use.
        unsafe {
            CHECK.set(Some(std::mem::transmute::<&dyn Fn(&[u8]), &'static dyn Fn(&[u8])>(check)));
            std::process::exit(LLVMFuzzerRunDriver(&mut (arguments.len() as c_int), &mut arguments.as_mut_ptr(), one));
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    #[should_panic(expected = "index out of bounds")]
    fn a_parser_that_trusts_a_length_is_caught() {
        super::fuzz(&[[1, 7]], |bytes| _ = bytes.first().map(|at| bytes[usize::from(*at)]));
    }
}
