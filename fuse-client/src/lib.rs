//! The mount process: FUSE requests in, bytes from the pool of cache workers (or the origin) out.
//!
//! [`kernel`] speaks to /dev/fuse. For each source, [`fs`] has one function per operation, [`namespace`] has the nodes and
//! directories, [`read`] the bytes, and [`lease`] what may be believed and changed. `source` puts these together, `several`
//! makes one mount of several sources, and [`process`] runs it. [`resolve`] finds out what a SOURCE names, [`cluster`] links a
//! source to masters and workers, [`embedded`] starts a cluster of one for a mount without masters, and [`supervisor`] replaces
//! a mount process that dies. [`control`] and [`tell`] answer questions, `live` takes options over, [`volumes`] keeps to the
//! limits of directories, [`telemetry`] feeds the dashboard, and [`cli`] is the command line.

pub mod cli;
pub mod cluster;
pub mod control;
pub mod embedded;
pub mod fluid;
pub mod fs;
pub mod journal;
pub mod kernel;
pub mod lease;
mod live;
mod lock;
pub mod namespace;
pub mod options;
pub mod process;
mod program;
pub mod read;
pub mod resolve;
mod several;
pub mod shared;
mod source;
pub mod stats;
pub mod supervisor;
pub mod telemetry;
pub mod tell;
pub mod upgrade;
pub mod volumes;
pub mod write;

#[global_allocator]
static ALLOCATOR: kernel::buffers::Buffers = kernel::buffers::Buffers;
