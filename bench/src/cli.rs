//! The `efc-bench` command line.
//!
//! It generates the data, starts the S3 server, runs the chosen benchmark and prints the results.
//!
//! A *peer* is a file system that EFC is compared with. A *floor* is a performance target that EFC
//! must reach.

mod work_dir;

use crate::data::{BenchData, DataPlan};
use crate::floors::Bound::{AtLeast, AtMost};
use crate::floors::{Floor, enforce, floors};
use crate::run::{Measurement, Phase, RunSettings, Test, load, mount_env, run};
use crate::tool::{Efc, Kind, Tool};
use crate::training::{Samples, Shape, checkpoint};
use crate::{dashboard, juicefs, masters, report, writes};
use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use efc_testkit::S3Ro;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use work_dir::prepare;

/// Benchmark EFC against other file systems, using the same data and S3 server.
///
/// Every byte read is verified. bench/README.md explains each number.
#[derive(Debug, Parser)]
#[command(name = "efc-bench", version, max_term_width = 110, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Mode>,
    #[command(flatten)]
    compare: CompareArgs,
}

#[derive(Debug, Subcommand)]
enum Mode {
    /// Measure writes to a bucket.
    ///
    /// Creates small files with and without write-back, unpacks an archive, and compares writing a
    /// large file with uploading it through boto3.
    Writes(WritesArgs),
    /// Measure dashboard response times and master memory with 30 days of history.
    Dashboard(DashboardArgs),
    /// Measure three masters that serve simulated workers and mounts.
    Masters(MastersArgs),
    /// Measure the utilisation of emulated accelerators under MLPerf-style workloads.
    Training(TrainingArgs),
}

#[derive(Debug, Clone, Copy, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
enum Model {
    /// 5,000 files of 323 KB, in batches of 24 that take 47.6 ms; 8 readers.
    Retinanet,
    /// 56 files of 147 ± 68 MB, in batches of 7 that take 323 ms; 4 readers.
    Unet3d,
    /// Write, sync and read back 8 shards of 128 MiB.
    Checkpoint,
}

#[derive(Debug, clap::Args, serde::Serialize)]
struct TrainingArgs {
    /// The workload to run.
    shape: Model,
    /// Override the workload's number of files.
    #[arg(long)]
    files: Option<usize>,
    /// Accelerator counts to try. The accelerators share the readers.
    #[arg(long, value_delimiter = ',', default_value = "1,2,4")]
    accelerators: Vec<usize>,
    /// Directory for data, caches and mountpoints. Must be on tmpfs.
    #[arg(long, default_value = "/dev/shm/efc-bench")]
    dir: PathBuf,
    /// Delay before each response of the S3 server, in milliseconds.
    #[arg(long, default_value_t = 20)]
    latency_ms: u64,
    /// Compare with s3fs, 'name=mount command' or 'name=-o EFC_OPTIONS'. May be repeated.
    #[arg(long = "peer", value_name = "PEER")]
    peers: Vec<String>,
    #[command(flatten)]
    efc: Efc,
    /// Write the result as JSON to this file.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    json: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
struct MastersArgs {
    #[command(flatten)]
    size: masters::ClusterSize,
    /// The kinds of mounts to measure, one after the other.
    #[arg(long, value_delimiter = ',', default_value = "strict,read-only,ttl")]
    kinds: Vec<masters::MountKind>,
    /// Write the result as JSON to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
struct DashboardArgs {
    /// Number of simulated mounts.
    #[arg(long, default_value_t = 200)]
    mounts: usize,
    /// Number of datasets that each mount reads continuously.
    #[arg(long, default_value_t = 20)]
    datasets: usize,
    /// Write the result as JSON to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
struct WritesArgs {
    /// Directory for data, caches and mountpoints. Must be on tmpfs, with about 5 GiB free.
    #[arg(long, default_value = "/dev/shm/efc-bench")]
    dir: PathBuf,
    /// Delay before each S3 response in the small file and archive tests, in milliseconds.
    #[arg(long, default_value_t = 20)]
    latency_ms: u64,
    /// Also unpack the archive with s3fs or 'name=mount command'. May be repeated.
    #[arg(long = "peer", value_name = "PEER")]
    peers: Vec<String>,
    /// Number of small files to create.
    #[arg(long, default_value_t = 20_000)]
    creates: usize,
    /// Number of files in the archive.
    #[arg(long, default_value_t = 20_000)]
    files: usize,
    /// Number of files in the archive that peers unpack. Does not affect their rate.
    #[arg(long, default_value_t = 500)]
    peer_files: usize,
    /// Size of the large file in MiB.
    #[arg(long, default_value_t = 1024)]
    large_mib: usize,
    #[command(flatten)]
    efc: Efc,
    /// Write the result as JSON to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
struct CommonArgs {
    /// Scale factor for the data.
    ///
    /// Scale 1 is one 1 GiB file, 10,000 files of about 112 KiB, and a tree of 100,000 files.
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// Directory for data, caches and mountpoints.
    ///
    /// Must be on tmpfs, so that disk speed does not affect the results. Needs about 6 GiB at scale
    /// 1 with JuiceFS.
    #[arg(long, default_value = "/dev/shm/efc-bench")]
    dir: PathBuf,
    /// Leave the data in DIR for the next run.
    #[arg(long)]
    keep: bool,
    /// Delay before each response of the S3 server, in milliseconds. With a list such as 0,5,20,
    /// everything runs once for each delay, and the JSON result is an array.
    #[arg(long, value_delimiter = ',', default_value = "0")]
    latency_ms: Vec<f64>,
    #[command(flatten)]
    efc: Efc,
    /// Write the result as JSON to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
struct CompareArgs {
    #[command(flatten)]
    common: CommonArgs,
    /// Compare with s3fs, juicefs, 'name=-o EFC_OPTIONS', or 'name=mount command' with {endpoint}
    /// {bucket} {mountpoint} {cachedir} {datadir}. May be repeated.
    #[arg(long = "peer", value_name = "PEER")]
    peers: Vec<String>,
    /// Use a tenth of the data, and run random read phases for 3 s.
    #[arg(long)]
    quick: bool,
    /// Tests to run (default: all).
    #[arg(long, value_enum, value_delimiter = ',')]
    tests: Vec<Test>,
    /// Tests that only EFC runs. Peers can take minutes for the small files of a distant store.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "TESTS")]
    peers_skip: Vec<Test>,
    /// Number of times to run each test. The median is reported.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Duration of each random read phase in seconds (default 10).
    #[arg(long)]
    seconds: Option<f64>,
    /// Number of threads that read the small files.
    #[arg(long, default_value_t = 4)]
    readers: usize,
    /// Phases to measure. The cold phase always runs, because it fills the caches.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "cold,second,warm,hot")]
    phases: Vec<Phase>,
}

/// Runs the program.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(e) => e.exit(),
    };
    let done = match &cli.command {
        Some(Mode::Writes(args)) => measure_writes(args),
        Some(Mode::Dashboard(args)) => measure_dashboard(args),
        Some(Mode::Masters(args)) => measure_masters(args),
        Some(Mode::Training(args)) => measure_training(args),
        None => with_data(&cli.compare.common, if cli.compare.quick { 0.1 } else { 1.0 }, |b| compare(&cli.compare, b)),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("efc-bench: {e:#}");
            ExitCode::FAILURE
        }
    }
}

/// The generated data and the settings that the read benchmarks share.
struct Bench {
    dir: PathBuf,
    data: Arc<BenchData>,
    latency_ms: f64,
}

impl Bench {
    fn serve(&self) -> Result<S3Ro> {
        S3Ro::start(&self.dir.join("origin"), Duration::try_from_secs_f64(self.latency_ms / 1000.0)?)
    }
}

/// Generates the data, runs `work`, and cleans up. `factor` multiplies the requested scale.
fn with_data(common: &CommonArgs, factor: f64, work: impl Fn(&Bench) -> Result<Value>) -> Result<()> {
    ensure!(common.scale > 0.0 && common.scale <= 100.0, "scale must be above 0 and at most 100");
    let dir = prepare(&common.dir, common.keep)?;
    let plan = DataPlan::scaled(common.scale * factor);
    eprintln!(
        "data: {} MiB, {} small files, a tree of {} files in {}",
        plan.big_bytes >> 20,
        plan.small_files,
        plan.tree_files,
        dir.path.display()
    );
    let data = Arc::new(BenchData::generate(&dir.path.join("origin"), plan)?);
    let mut results = Vec::new();
    for &latency_ms in &common.latency_ms {
        println!("store latency {latency_ms} ms");
        results.push(work(&Bench { dir: dir.path.clone(), data: data.clone(), latency_ms })?);
    }
    save(&common.json, &if results.len() == 1 { results.remove(0) } else { results.into() })
}

fn compare(args: &CompareArgs, bench: &Bench) -> Result<Value> {
    ensure!(args.rounds > 0 && args.readers > 0, "rounds and readers must be at least 1");
    let seconds = args.seconds.unwrap_or(if args.quick { 3.0 } else { 10.0 });
    let settings = RunSettings {
        dir: bench.dir.clone(),
        tools: Tool::all(&args.common.efc, &args.peers)?,
        tests: if args.tests.is_empty() { Test::ALL.to_vec() } else { args.tests.clone() },
        peers_skip: args.peers_skip.clone(),
        rounds: args.rounds,
        random: Duration::try_from_secs_f64(seconds)?,
        readers: args.readers,
        phases: args.phases.clone(),
    };
    if settings.tools.iter().any(|t| t.kind == Kind::Juicefs) {
        eprintln!("juicefs: import");
        let server = bench.serve()?;
        let dir = settings.dir.join("import");
        fs::create_dir_all(&dir)?;
        juicefs::import(&mount_env(&settings, &server, dir), &bench.data)?;
    }
    // The server indexes its files at startup, so it must start after the import.
    let server = bench.serve()?;
    let start_load = load();
    let all = run(&settings, &server, &bench.data, |m| {
        let (test, phase) = (format!("{:?}", m.test).to_lowercase(), format!("{:?}", m.phase).to_lowercase());
        eprintln!(
            "{test:<9}{phase:<8}{:<12}{:>8.2} s, CPU {:.2} s, load {:.1}, stolen {:.2} s",
            m.tool, m.seconds, m.daemon_cpu_s, m.load, m.stolen_s
        );
    })?;
    let rows = report::rows(&all);
    let ratios = report::ratios(&rows);
    let floors = floors(&rows, &ratios, bench.latency_ms);
    println!("{}", report::table(&rows, &ratios, &floors));
    let result = json!({
        "machine": machine(start_load),
        "data": bench.data.plan,
        "settings": { "rounds": settings.rounds, "random_s": seconds, "readers": settings.readers,
                      "latency_ms": bench.latency_ms, "peers": args.peers, "efc": args.common.efc },
        "versions": settings.tools.iter().map(|t| (t.name.clone(), t.version())).collect::<std::collections::BTreeMap<_, _>>(),
        "rows": rows,
        "ratios": ratios,
        "floors": floors,
        "measured": all.iter().collect::<Vec<&Measurement>>(),
    });
    Ok(result)
}

fn measure_writes(args: &WritesArgs) -> Result<()> {
    ensure!(args.creates > 0 && args.files > 0 && args.peer_files > 0 && args.large_mib > 0, "a count or size is 0");
    let dir = prepare(&args.dir, false)?;
    let start_load = load();
    let plan = writes::WritePlan {
        dir: dir.path.clone(),
        efc: Tool::efc(&args.efc),
        peers: Tool::all(&args.efc, &args.peers)?.split_off(1),
        latency: Duration::from_millis(args.latency_ms),
        creates: args.creates,
        tar_files: args.files,
        peer_files: args.peer_files,
        large_bytes: args.large_mib << 20,
    };
    let w = writes::run(&plan)?;
    let line = |name: &str, rounds: &[writes::CreateStats]| {
        let (c, all) = (writes::median_round(rounds), rounds.iter().map(|c| c.median_us).collect::<Vec<_>>());
        println!(
            "  {name:<12} median {:>8.0} us (rounds: {all:.0?}), p99 {:>8.0} us, {:>7.0} files/s",
            c.median_us, c.p99_us, c.files_per_s
        );
    };
    println!("create + write 4 KiB + close, store latency {} ms", args.latency_ms);
    line("close waits", &w.create_sync);
    line("writeback", &w.create_writeback);
    println!("  {:.1} times the rate (floor 10, median at most 200 us)", w.create_ratio);
    println!("tar x");
    for u in &w.unpack {
        println!(
            "  {:<12} {:>6} files, tar {:>7.2} s, all uploaded {:>7.2} s, {:>6.0} files/s, {:.2} requests per file",
            u.tool, u.files, u.tar_s, u.all_s, u.files_per_s, u.requests_per_file
        );
    }
    for (peer, ratio) in &w.unpack_ratio {
        println!("  {ratio:.1} times the rate of {peer} (floor 20 against s3fs)");
    }
    println!("{} MiB written sequentially and synced", args.large_mib);
    println!("  efc   {:>6.2?} s", w.large_efc_s);
    println!("  boto3 {:>6.2?} s; ratio of its best time to EFC's {:.2} (floor 0.8)", w.large_client_s, w.large_ratio);
    let settings = json!({ "latency_ms": args.latency_ms, "efc": args.efc });
    let mut floors = vec![
        Floor::new("rate of creates with writeback against without", w.create_ratio, AtLeast(10.0)),
        Floor::new("microseconds for a create", writes::median_round(&w.create_writeback).median_us, AtMost(200.0)),
        Floor::new("rate of a large file against boto3", w.large_ratio, AtLeast(0.8)),
    ];
    let against_s3fs = w.unpack_ratio.iter().filter(|(peer, _)| *peer == "s3fs");
    floors.extend(against_s3fs.map(|(_, ratio)| Floor::new("rate of tar against s3fs", *ratio, AtLeast(20.0))));
    save(&args.json, &json!({ "machine": machine(start_load), "settings": settings, "writes": w, "floors": floors }))
}

fn measure_dashboard(args: &DashboardArgs) -> Result<()> {
    ensure!(args.mounts > 0 && args.datasets > 0, "mounts and datasets must be at least 1");
    let start_load = load();
    eprintln!("writing 30 days of history, then reporting for a minute");
    let cost = dashboard::run(args.mounts, args.datasets)?;
    for page in &cost.pages {
        println!("{:<36}{:>7} KB {:>4?} ms", page.path, page.bytes / 1000, page.ms);
    }
    let (history, memory) = (cost.history_bytes >> 20, cost.extra_memory_bytes >> 20);
    println!("history {history} MiB, extra memory at the peak {memory} MiB (goals: 300 ms a page, 64 MiB)");
    let worst = |ms: &[u128]| ms.iter().max().map_or(f64::NAN, |ms| *ms as f64);
    let pages =
        cost.pages.iter().map(|page| Floor::new(format!("ms for {}", page.path), worst(&page.ms), AtMost(300.0)));
    let floors = Vec::from_iter(pages.chain([Floor::new("extra MiB", memory as f64, AtMost(64.0))]));
    let (machine, mounts, datasets) = (machine(start_load), args.mounts, args.datasets);
    save(
        &args.json,
        &json!({ "machine": machine, "mounts": mounts, "datasets": datasets, "dashboard": cost, "floors": floors }),
    )
}

fn measure_masters(args: &MastersArgs) -> Result<()> {
    let start_load = load();
    let measure = |kind: &_| masters::run(args.size, *kind).inspect(|cost| cost.print(args.size));
    let costs = args.kinds.iter().map(measure).collect::<Result<Vec<_>>>()?;
    masters::compare_storms(&costs);
    save(&args.json, &json!({ "machine": machine(start_load), "size": args.size, "masters": costs }))
}

fn measure_training(args: &TrainingArgs) -> Result<()> {
    ensure!(args.files != Some(0) && !args.accelerators.contains(&0), "files and accelerators must be at least 1");
    let tools = Tool::all(&args.efc, &args.peers)?;
    ensure!(
        tools.iter().all(|tool| tool.kind != Kind::Juicefs),
        "JuiceFS cannot read this bucket; choose another peer"
    );
    let (dir, start_load) = (prepare(&args.dir, false)?, load());
    let save_and_load = |tool: &Tool| {
        let (shards, shard_mib) = (args.files.unwrap_or(8), 128);
        let seconds = checkpoint(&dir.path, tool, Duration::from_millis(args.latency_ms), shards, shard_mib << 20)?;
        let [write, read] = seconds.map(|seconds| (shards * shard_mib) as f64 / seconds);
        println!("{:<12}write {write:>6.0} MiB/s, read {read:>6.0} MiB/s", tool.name);
        Ok(json!({ "tool": tool.name, "write_mib_per_s": write, "read_mib_per_s": read }))
    };
    let runs = match args.shape {
        Model::Retinanet => train(args, Shape::RETINANET, &tools, &dir.path),
        Model::Unet3d => train(args, Shape::UNET3D, &tools, &dir.path),
        Model::Checkpoint => tools.iter().map(save_and_load).collect(),
    }?;
    save(&args.json, &json!({ "machine": machine(start_load), "settings": args, "runs": runs }))
}

fn train(args: &TrainingArgs, shape: Shape, tools: &[Tool], dir: &Path) -> Result<Vec<Value>> {
    let samples = Samples::generate(dir, Shape { files: args.files.unwrap_or(shape.files), ..shape })?;
    let server = S3Ro::start(&dir.join("origin"), Duration::from_millis(args.latency_ms))?;
    let cores = efc_common::host::cores() as f64;
    let mut runs = Vec::new();
    // EFC runs first, so the map keeps its utilisation for each accelerator count and epoch.
    let mut efc_utilisation = HashMap::new();
    println!("tool        accelerators  epoch  utilisation  files/s  GET/file  CPU s  EFC/tool");
    for tool in tools {
        let (name, mut fed) = (&tool.name, [0.0_f64; 2]);
        for &accelerators in &args.accelerators {
            let epochs = samples.train(dir, tool, &server, accelerators)?;
            for (index, e) in epochs.iter().enumerate() {
                let ratio = *efc_utilisation.entry((accelerators, index)).or_insert(e.utilisation) / e.utilisation;
                println!(
                    "{name:<12}{accelerators:>12}{:>7}{:>12.1}%{:>9.1}{:>10.2}{:>7.1}{ratio:>9.2}x",
                    index + 1,
                    e.utilisation * 100.0,
                    e.files_per_s,
                    e.gets_per_file,
                    e.daemon_cpu_s
                );
                if e.utilisation >= 0.85 {
                    fed[index] = fed[index].max(accelerators as f64 / cores);
                }
            }
            runs.push(json!({ "tool": name, "accelerators": accelerators, "epochs": epochs }));
        }
        println!("{name}: accelerators per core with at least 85% utilisation, by epoch: {fed:.2?}");
    }
    Ok(runs)
}

/// Writes the result if there is a `file`, and then fails if the result has missed a floor.
fn save(file: &Option<PathBuf>, result: &Value) -> Result<()> {
    if let Some(path) = file {
        let text = serde_json::to_string_pretty(result)? + "\n";
        fs::write(path, text).with_context(|| format!("write {}", path.display()))?;
    }
    enforce(result)
}

/// Describes the machine and its load for the JSON result.
fn machine(start_load: f64) -> Value {
    let read = |p: &str| fs::read_to_string(p).unwrap_or_default();
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|l| l.starts_with(name)).unwrap_or_default().to_string();
        line.split_once(':').map(|(_, v)| v.trim().to_string()).unwrap_or_default()
    };
    json!({
        "time_unix_s": SystemTime::now().duration_since(UNIX_EPOCH).map(|d| d.as_secs()).unwrap_or(0),
        "cores": efc_common::host::cores(),
        "cpu": field(&read("/proc/cpuinfo"), "model name"),
        "memory": field(&read("/proc/meminfo"), "MemTotal"),
        "kernel": read("/proc/sys/kernel/osrelease").trim(),
        "load_at_start": start_load,
        "load_at_end": load(),
    })
}
