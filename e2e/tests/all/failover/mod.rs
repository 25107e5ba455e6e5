//! Tests failover. When a mount process crashes, hangs or is upgraded, its supervisor starts a
//! successor, and applications see only a pause.

mod chaos;
mod leaks;
mod live;
#[cfg(target_arch = "x86_64")]
mod old_kernel;
mod read;
mod shutdown;
mod table;
mod upgrade;
mod write;
