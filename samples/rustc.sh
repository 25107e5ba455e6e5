#!/bin/bash
# Compiles one of EFC's crates for libFuzzer. Cargo calls this as RUSTC_WORKSPACE_WRAPPER, so the
# dependencies are shared with the ordinary build.
[[ " $* " == *" --crate-name efc"* ]] || exec "$@"
exec "$@" --cfg fuzzing -Cpasses=sancov-module \
  -Cllvm-args=-sanitizer-coverage-{level=4,inline-8bit-counters,pc-table,trace-compares} \
  -Clink-arg={/usr/lib/llvm-14/lib/libFuzzer.a,-lstdc++,-lm,-lc}
