//! The workload of the linearizability test.
//!
//! Threads on both mounts run random operations on registers (overwritten files), logs (append-only
//! files), names in two directories, and a name that changes its kind. They work in rounds, and
//! each round's history is checked while no operation is running.

use super::check::{Log, LogOp, Model, NameOp, NameSet, Register, RegisterOp, TimedOp, round, torn};
use super::gateway;
use super::kinds::{self, KindOp, Occupant};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, HashSet};
use std::fs::{File, OpenOptions};
use std::io::{Error, ErrorKind, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Barrier, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The number of threads per mount.
const THREADS: usize = 2;
/// The number of operations per thread and round.
const ROUND: usize = 50;
pub(super) const REGISTERS: usize = 3;
/// The index of a further register, which is replaced by a new file. Only runs with a gateway use
/// it.
pub(super) const SWAPPED: usize = REGISTERS;
pub(super) const LOGS: usize = 2;
/// The number of names. The lower half belongs to one directory and the upper half to another.
pub(super) const NAMES: u32 = 6;
/// The size of a register. It is larger than a machine word but smaller than a page.
const VALUE_BYTES: usize = 1000;
pub(super) const RECORD_BYTES: usize = 24;
/// [`Actor::act`] selects an operation by a number below 100. This range selects log operations.
const LOG_OPERATIONS: Range<u32> = 38..54;
/// This range selects operations on the name that changes its kind. A gateway has none of them.
const KIND_OPERATIONS: Range<u32> = 100..101;
/// A log with more records than this is truncated between rounds.
const LOG_RECORDS_MAX: u64 = 2000;

#[derive(Debug, Clone)]
pub(super) enum FileOp {
    Register(usize, RegisterOp),
    Log(usize, LogOp),
    Names(NameOp),
    Kinds(KindOp),
}

/// The result of a workload run.
pub(crate) struct WorkloadReport {
    pub(crate) operations: u64,
    pub(crate) violations: Vec<String>,
    pub(crate) slowest: Duration,
    pub(crate) seed: u64,
    kinds: BTreeMap<&'static str, u64>,
}

impl WorkloadReport {
    pub(crate) fn by_kind(&self) -> String {
        let kinds: Vec<String> = self.kinds.iter().map(|(k, n)| format!("{k} {n}")).collect();
        kinds.join(", ")
    }
}

pub(crate) struct Workload {
    done: Arc<AtomicBool>,
    enough: Arc<AtomicBool>,
    main: JoinHandle<WorkloadReport>,
}

/// Encodes a register's value. The value is repeated so that torn reads can be detected.
pub(super) fn value(v: u64) -> Vec<u8> {
    v.to_le_bytes().iter().copied().cycle().take(VALUE_BYTES).collect()
}

pub(super) fn record(v: u64) -> Vec<u8> {
    v.to_le_bytes().iter().copied().cycle().take(RECORD_BYTES).collect()
}

pub(super) fn parse_value(bytes: &[u8]) -> Result<RegisterOp, String> {
    if bytes.len() != VALUE_BYTES {
        return Err(format!("read {} bytes instead of {VALUE_BYTES}", bytes.len()));
    }
    let words: HashSet<u64> = bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
    Ok(match words.iter().collect::<Vec<_>>()[..] {
        [v] => RegisterOp::Read(*v),
        _ => RegisterOp::Torn(words.into_iter().collect()),
    })
}

pub(super) fn parse_log(bytes: &[u8]) -> Result<Log, String> {
    if !bytes.len().is_multiple_of(RECORD_BYTES) {
        return Err(format!("{} bytes is not a whole number of records", bytes.len()));
    }
    let mut log = Log::default();
    for (i, r) in bytes.chunks(RECORD_BYTES).enumerate() {
        let v = u64::from_le_bytes(r[..8].try_into().map_err(|_| "short")?);
        if r != record(v) {
            return Err(format!("record {i} is torn"));
        }
        log = log.with(v);
    }
    Ok(log)
}

pub(super) fn name(root: &Path, n: u32) -> PathBuf {
    root.join(if n < NAMES / 2 { "names0" } else { "names1" }).join(format!("n{n}"))
}

fn succeeded(result: std::io::Result<()>, tolerated: ErrorKind) -> Result<bool, Error> {
    match result {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == tolerated => Ok(false),
        Err(e) => Err(e),
    }
}

struct Actor {
    root: PathBuf,
    /// The address of the run's gateway, and whether this actor uses it instead of `root`.
    gateway: Option<(String, bool)>,
    rng: StdRng,
    next: u64,
    /// Registers that stay open, so that reads go through the kernel's page cache.
    readers: Vec<File>,
    writers: Vec<File>,
    logs: Vec<File>,
}

impl Actor {
    fn new(root: PathBuf, gateway: Option<(String, bool)>, seed: u64, number: u64) -> std::io::Result<Actor> {
        let open = |n: &str, i: usize, o: &mut OpenOptions| o.open(root.join(format!("{n}{i}")));
        Ok(Actor {
            readers: (0..REGISTERS).map(|i| open("reg", i, OpenOptions::new().read(true))).collect::<Result<_, _>>()?,
            writers: (0..REGISTERS)
                .map(|i| open("reg", i, OpenOptions::new().write(true)))
                .collect::<Result<_, _>>()?,
            logs: (0..LOGS).map(|i| open("log", i, OpenOptions::new().append(true))).collect::<Result<_, _>>()?,
            rng: StdRng::seed_from_u64(seed ^ number),
            next: number << 48 | 1,
            root,
            gateway,
        })
    }

    fn unique(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Runs one operation, selected by a random number from `range`.
    fn act(&mut self, range: Range<u32>) -> Result<FileOp, String> {
        let (choice, unique) = (self.rng.random_range(range), self.unique());
        let outcome = match &self.gateway {
            _ if KIND_OPERATIONS.contains(&choice) => kinds::act(&self.root, unique, &mut self.rng).map(FileOp::Kinds),
            Some((address, true)) => gateway::act(address, choice, unique, &mut self.rng),
            Some(_) if choice < 38 && choice % 3 == 0 => gateway::act_beside(&self.root, choice, unique),
            _ => return self.act_on_mount(choice),
        };
        outcome.map_err(|e| format!("operation {choice}: {e:#}"))
    }

    fn act_on_mount(&mut self, choice: u32) -> Result<FileOp, String> {
        let describe = |what: &str, e: Error| format!("{what}: {e}");
        let r = self.rng.random_range(0..REGISTERS);
        let l = self.rng.random_range(0..LOGS);
        let (n, m) = (self.rng.random_range(0..NAMES), self.rng.random_range(0..NAMES));
        Ok(match choice {
            0..12 => {
                let v = self.unique();
                self.writers[r].write_all_at(&value(v), 0).map_err(|e| describe("write", e))?;
                FileOp::Register(r, RegisterOp::Write(v))
            }
            12..30 => {
                let mut bytes = vec![0; VALUE_BYTES];
                self.readers[r].read_exact_at(&mut bytes, 0).map_err(|e| describe("read", e))?;
                FileOp::Register(r, parse_value(&bytes).map_err(|e| format!("register {r}: {e}"))?)
            }
            30..38 => {
                let bytes =
                    std::fs::read(self.root.join(format!("reg{r}"))).map_err(|e| describe("open and read", e))?;
                FileOp::Register(r, parse_value(&bytes).map_err(|e| format!("register {r}: {e}"))?)
            }
            38..44 => {
                let v = self.unique();
                self.logs[l].write_all(&record(v)).map_err(|e| describe("append", e))?;
                FileOp::Log(l, LogOp::Append(v))
            }
            44..48 => {
                let mut bytes = Vec::new();
                let read = File::open(self.root.join(format!("log{l}"))).and_then(|mut f| f.read_to_end(&mut bytes));
                read.map_err(|e| describe("read log", e))?;
                FileOp::Log(l, LogOp::Read(parse_log(&bytes).map_err(|e| format!("log {l}: {e}"))?))
            }
            48..54 => {
                let size =
                    std::fs::metadata(self.root.join(format!("log{l}"))).map_err(|e| describe("stat log", e))?.len();
                if !size.is_multiple_of(RECORD_BYTES as u64) {
                    return Err(format!("log {l} has {size} bytes"));
                }
                FileOp::Log(l, LogOp::Count(size / RECORD_BYTES as u64))
            }
            54..64 => {
                let made = OpenOptions::new().write(true).create_new(true).open(name(&self.root, n)).map(drop);
                FileOp::Names(NameOp::Create(
                    n,
                    succeeded(made, ErrorKind::AlreadyExists).map_err(|e| describe("create", e))?,
                ))
            }
            64..71 => {
                let gone = std::fs::remove_file(name(&self.root, n));
                FileOp::Names(NameOp::Unlink(
                    n,
                    succeeded(gone, ErrorKind::NotFound).map_err(|e| describe("unlink", e))?,
                ))
            }
            71..78 => {
                let moved = std::fs::rename(name(&self.root, n), name(&self.root, m));
                FileOp::Names(NameOp::Rename(
                    n,
                    m,
                    succeeded(moved, ErrorKind::NotFound).map_err(|e| describe("rename", e))?,
                ))
            }
            78..93 => {
                let seen = std::fs::symlink_metadata(name(&self.root, n)).map(drop);
                FileOp::Names(NameOp::Stat(n, succeeded(seen, ErrorKind::NotFound).map_err(|e| describe("stat", e))?))
            }
            _ => {
                let half = self.rng.random_range(0..2u32);
                let mut seen = 0;
                for entry in
                    std::fs::read_dir(self.root.join(format!("names{half}"))).map_err(|e| describe("list", e))?
                {
                    let entry = entry.map_err(|e| describe("list", e))?.file_name();
                    let number = entry.to_str().and_then(|n| n.strip_prefix('n')?.parse::<u32>().ok());
                    seen |= 1 << number.ok_or_else(|| format!("a name nobody made: {}", entry.display()))?;
                }
                let mask = ((1 << (NAMES / 2)) - 1) << (half * (NAMES / 2));
                FileOp::Names(NameOp::List(mask, seen))
            }
        })
    }
}

fn kind(op: &FileOp) -> &'static str {
    match op {
        FileOp::Register(_, RegisterOp::Write(_)) => "write",
        FileOp::Register(_, RegisterOp::Read(_)) => "read",
        FileOp::Register(_, RegisterOp::Torn(_)) => "torn read",
        FileOp::Log(_, LogOp::Append(_)) => "append",
        FileOp::Log(_, LogOp::Read(_)) => "read log",
        FileOp::Log(_, LogOp::Count(_)) => "size",
        FileOp::Names(NameOp::Create(..)) => "create",
        FileOp::Names(NameOp::Unlink(..)) => "unlink",
        FileOp::Names(NameOp::Rename(..)) => "rename",
        FileOp::Names(NameOp::Stat(..)) => "stat",
        FileOp::Names(NameOp::List(..)) => "list",
        FileOp::Kinds(_) => "kinds",
    }
}

/// The possible states of each object after the rounds so far.
struct States {
    registers: Vec<HashSet<Register>>,
    logs: Vec<HashSet<Log>>,
    names: HashSet<NameSet>,
    occupant: HashSet<Occupant>,
}

impl States {
    fn check(&mut self, rounds: &[Vec<TimedOp<FileOp>>]) -> Vec<String> {
        let mut wrong = Vec::new();
        for (r, states) in self.registers.iter_mut().enumerate() {
            let of =
                pick(rounds, |op| if let FileOp::Register(i, o) = op { (*i == r).then(|| o.clone()) } else { None });
            wrong.extend(torn(&of));
            step(states, &of, &format!("register {r}"), &mut wrong);
        }
        for (l, states) in self.logs.iter_mut().enumerate() {
            let of = pick(rounds, |op| if let FileOp::Log(i, o) = op { (*i == l).then(|| o.clone()) } else { None });
            step(states, &of, &format!("log {l}"), &mut wrong);
        }
        let of = pick(rounds, |op| if let FileOp::Names(o) = op { Some(o.clone()) } else { None });
        step(&mut self.names, &of, "names", &mut wrong);
        let of = pick(rounds, |op| if let FileOp::Kinds(o) = op { Some(o.clone()) } else { None });
        step(&mut self.occupant, &of, "kinds", &mut wrong);
        wrong
    }
}

fn pick<O>(threads: &[Vec<TimedOp<FileOp>>], pick: impl Fn(&FileOp) -> Option<O>) -> Vec<Vec<TimedOp<O>>> {
    let of = |d: &TimedOp<FileOp>| Some(TimedOp { begun: d.begun, ended: d.ended, what: pick(&d.what)? });
    threads.iter().map(|t| t.iter().filter_map(of).collect()).collect()
}

fn step<M: Model>(
    states: &mut HashSet<M>,
    threads: &[Vec<TimedOp<M::Operation>>],
    what: &str,
    wrong: &mut Vec<String>,
) {
    match round(states, threads) {
        Ok(after) => *states = after,
        Err(e) => wrong.push(format!("{what}: {e}")),
    }
}

impl Workload {
    /// With the address of a `gateway`, that takes the place of the second mount.
    pub(crate) fn start(mounts: [PathBuf; 2], gateway: Option<String>, operations: u64, slowest: Duration) -> Workload {
        let done = Arc::new(AtomicBool::new(false));
        let enough = Arc::new(AtomicBool::new(false));
        let (ended, may_end) = (done.clone(), enough.clone());
        let main = std::thread::spawn(move || {
            let outcome = rounds(&mounts, gateway, operations, slowest, &may_end);
            ended.store(true, Relaxed);
            outcome
        });
        Workload { done, enough, main }
    }

    /// Signals that enough faults were injected. The workload stops once it has also reached its
    /// operation count.
    pub(crate) fn allow_stop(&self) {
        self.enough.store(true, Relaxed);
    }

    pub(crate) fn is_done(&self) -> bool {
        self.done.load(Relaxed) || self.main.is_finished()
    }

    pub(crate) fn finish(self) -> WorkloadReport {
        self.main.join().expect("the workload panicked")
    }
}

fn rounds(
    mounts: &[PathBuf; 2],
    gateway: Option<String>,
    operations: u64,
    limit: Duration,
    may_end: &AtomicBool,
) -> WorkloadReport {
    let seed = std::env::var("EFC_SEED").ok().and_then(|s| s.parse().ok()).unwrap_or_else(rand::random);
    let a = &mounts[0];
    for r in 0..=SWAPPED {
        std::fs::write(a.join(format!("reg{r}")), value(0)).expect("make a register");
    }
    for l in 0..LOGS {
        std::fs::write(a.join(format!("log{l}")), b"").expect("make a log");
    }
    for dir in ["names0", "names1", kinds::DIR] {
        std::fs::create_dir(a.join(dir)).expect("make a directory");
    }
    let base = Instant::now();
    let actors: Vec<Mutex<Actor>> = (0..2 * THREADS)
        .map(|t| Actor::new(mounts[t % 2].clone(), gateway.clone().map(|at| (at, t % 2 == 1)), seed, t as u64 + 1))
        .map(|actor| Mutex::new(actor.expect("open on both mounts")))
        .collect();
    let mut states = States {
        registers: vec![HashSet::from([Register(0)]); SWAPPED + 1],
        logs: vec![HashSet::from([Log::default()]); LOGS],
        names: HashSet::from([NameSet(0)]),
        occupant: HashSet::from([Occupant::Nothing]),
    };
    let mut out =
        WorkloadReport { operations: 0, violations: Vec::new(), slowest: Duration::ZERO, seed, kinds: BTreeMap::new() };
    let mut number = 0;
    while (out.operations < operations || !may_end.load(Relaxed)) && out.violations.is_empty() {
        let start = Barrier::new(actors.len());
        number += 1;
        // Some rounds use only the logs or only one name, to provoke races.
        let range = match number % 4 {
            0 => LOG_OPERATIONS,
            2 if gateway.is_none() => KIND_OPERATIONS,
            _ => 0..100,
        };
        let lanes: Vec<(Vec<TimedOp<FileOp>>, Option<String>)> = std::thread::scope(|s| {
            let threads: Vec<_> = actors
                .iter()
                .map(|actor| {
                    let (start, range) = (&start, &range);
                    s.spawn(move || {
                        let mut actor = actor.lock().expect("one round at a time");
                        let (mut ops, mut wrong) = (Vec::with_capacity(ROUND), None);
                        start.wait();
                        for _ in 0..ROUND {
                            let begun = base.elapsed();
                            let what = actor.act(range.clone());
                            let ended = base.elapsed();
                            match what {
                                Ok(what) => ops.push(TimedOp {
                                    begun: begun.as_nanos() as u64,
                                    ended: ended.as_nanos() as u64,
                                    what,
                                }),
                                Err(e) => {
                                    wrong = Some(e);
                                    break;
                                }
                            }
                        }
                        (ops, wrong)
                    })
                })
                .collect();
            threads.into_iter().map(|t| t.join().expect("an actor panicked")).collect()
        });
        for (ops, wrong) in &lanes {
            out.operations += ops.len() as u64;
            out.violations.extend(wrong.clone());
            for op in ops {
                *out.kinds.entry(kind(&op.what)).or_default() += 1;
                out.slowest = out.slowest.max(Duration::from_nanos(op.ended - op.begun));
            }
        }
        if out.slowest > limit {
            out.violations.push(format!("an operation took {:?}", out.slowest));
        }
        let lanes: Vec<_> = lanes.into_iter().map(|(ops, _)| ops).collect();
        out.violations.extend(states.check(&lanes));
        for (l, log) in states.logs.iter_mut().enumerate() {
            if log.iter().any(|s| s.count > LOG_RECORDS_MAX) {
                // No operation is in flight between rounds, so truncating is safe.
                actors[0].lock().expect("between rounds").logs[l].set_len(0).expect("empty the log");
                *log = HashSet::from([Log::default()]);
            }
        }
    }
    out
}
