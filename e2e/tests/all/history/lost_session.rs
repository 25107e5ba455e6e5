//! Histories in which mounts of a NAS lose their sessions while a write is on its way.
//!
//! Each mount overwrites a register that needs many requests. Its line to the server stalls in the
//! middle of them, and the masters stop until the leases have ended.

use super::check::{Register, RegisterOp, TimedOp, round, torn};
use super::{CUT, SLOWEST};
use anyhow::{Context, Result, anyhow, ensure};
use efc_e2e::relay::Relay;
use efc_e2e::{Caller, Mount, Source, wait_for, within};
use nix::sys::signal::Signal;
use std::collections::HashSet;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

const REGISTER_BYTES: usize = 12 << 20;
/// The values of a register: at first, from the mount, and from another client.
const OLD: u8 = 1;
const NEW: u8 = 2;
const THEIRS: u8 = 3;

/// What else happens while the line stalls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mishap {
    None,
    /// The bytes on the line are lost.
    Break,
    /// So they are, and another client overwrites the register.
    Rival,
}

fn timed(base: Instant, act: impl FnOnce() -> Result<RegisterOp>) -> Result<TimedOp<RegisterOp>> {
    let begun = base.elapsed().as_nanos() as u64;
    let what = act()?;
    Ok(TimedOp { begun, ended: base.elapsed().as_nanos() as u64, what })
}

fn read(path: PathBuf) -> Result<RegisterOp> {
    let mut values = within(SLOWEST, move || fs::read(path))?;
    ensure!(values.len() == REGISTER_BYTES, "the register has {} bytes", values.len());
    values.dedup();
    Ok(match values[..] {
        [v] => RegisterOp::Read(v.into()),
        _ => RegisterOp::Torn(values.into_iter().map(u64::from).collect()),
    })
}

/// A program that overwrites its own register through its own mount.
struct Overwriter {
    /// Dropping the relay first ends a stall, which would keep the program from exiting.
    relay: Relay,
    program: Caller,
    mount: Mount,
    /// The register at the server and in the mount.
    paths: [PathBuf; 2],
    history: Vec<TimedOp<RegisterOp>>,
}

impl Overwriter {
    fn start(source: &Source, option: &str, mishap: Mishap) -> Result<Overwriter> {
        let (dir, server) = (source.dir.path().join(format!("{mishap:?}")), source.nfs.as_ref().context("a server")?);
        fs::create_dir(&dir)?;
        fs::write(dir.join("register"), vec![OLD; REGISTER_BYTES])?;
        fs::write(dir.join("new"), vec![NEW; REGISTER_BYTES])?;
        let (relay, port) = (Relay::start(server.port())?, format!("mount_port={}", server.mount_port()));
        let url = format!("nfs://127.0.0.1:{}{}", relay.port, dir.display());
        let mount = Mount::start(&url, &["rw", option, "connections=1", &port, &source.cluster.option()], &[])?;
        relay.stall_after(5 << 19);
        let script = format!("dd if={}/new of=$0/register bs=1M conv=notrunc,fsync status=none", dir.display());
        let program = Caller::start(&script, &mount.path)?;
        wait_for("a part of the write", SLOWEST, || Ok(relay.is_stalled()))?;
        let paths = [dir.join("register"), mount.path.join("register")];
        Ok(Overwriter { relay, program, mount, paths, history: Vec::new() })
    }

    fn check(mut self, mishap: Mishap, base: Instant) -> Result<()> {
        let status = self.program.await_exit()?;
        ensure!(status.success() != (mishap == Mishap::Rival), "the writer ends with {status}");
        let write = TimedOp { begun: 0, ended: base.elapsed().as_nanos() as u64, what: RegisterOp::Write(NEW.into()) };
        for path in self.paths {
            self.history.push(timed(base, || read(path))?);
        }
        let history = [Vec::from_iter(status.success().then_some(write)), self.history];
        ensure!(torn(&history).is_empty(), "{history:?}");
        round(&HashSet::from([Register(OLD.into())]), &history).map_err(|e| anyhow!(e))?;
        self.mount.unmount()
    }
}

#[test]
fn an_overwrite_on_a_nas_is_whole_or_refused_although_its_session_is_lost() -> Result<()> {
    let (source, base) = (Source::new("nfs"), Instant::now());
    let cases = [("async", Mishap::None), ("writeback", Mishap::Break), ("async", Mishap::Rival)];
    let start = |(option, mishap)| Ok((Overwriter::start(&source, option, mishap)?, mishap));
    let mut writers = cases.into_iter().map(start).collect::<Result<Vec<_>>>()?;
    let master = source.cluster.masters[0].child.as_ref().context("a master")?;
    master.signal(Signal::SIGSTOP)?;
    std::thread::sleep(CUT);
    for (writer, mishap) in &mut writers {
        if *mishap == Mishap::Rival {
            let write = || Ok(fs::write(&writer.paths[0], vec![THEIRS; REGISTER_BYTES])?);
            let written = timed(base, || write().map(|()| RegisterOp::Write(THEIRS.into())))?;
            writer.history.push(written);
        }
        writer.relay.resume(*mishap != Mishap::None);
    }
    master.signal(Signal::SIGCONT)?;
    writers.into_iter().try_for_each(|(writer, mishap)| writer.check(mishap, base).context(format!("{mishap:?}")))
}
