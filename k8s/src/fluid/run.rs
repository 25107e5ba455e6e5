//! `efc fluid run`: starts the component that a Pod of a Fluid runtime should run.
//!
//! It translates Fluid's environment variables and configuration file into a command line for
//! `efc master`, `efc worker` or `efc mount`. A CacheRuntime has all three components. A
//! ThinRuntime has only clients.

use super::columns::ColumnUpdater;
use super::config::{Component, Fluid, RuntimeConfig};
use super::{address, count, masters};
use clap::Parser;
use efc_common::units::parse_bytes;
use efc_common::{Error, Kind, Result};
use efc_fuse::dirs::{create_private, run_dir};
use efc_fuse::kernel::{Mount, usage};
use efc_fuse::supervisor::container;
use efc_source::options::{OPTIONS, split_masters, text};
use efc_worker::ConfiguredSources;
use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The volume for a master's state.
const STATE_VOLUME: &str = "/var/lib/efc";
/// The time limit for querying the size of a file system.
const STATFS_TIMEOUT: Duration = Duration::from_secs(5);

/// The `efc` commands that a runtime's Pods run.
#[derive(Debug, Parser)]
pub(super) enum Role {
    #[command(flatten)]
    Client(Box<efc_fuse::cli::MountCommand>),
    Master(Box<efc_master::cli::MasterArgs>),
    Worker(Box<efc_worker::cli::WorkerArgs>),
}

impl Role {
    fn run(self) -> Result<()> {
        match self {
            Role::Client(command) => command.run(&Fluid),
            Role::Master(args) => efc_master::cli::run(*args),
            Role::Worker(args) => efc_worker::cli::run(*args),
        }
    }
}

/// The environment variables that Fluid and Kubernetes set for this Pod.
#[derive(Debug, Default)]
struct PodEnv {
    /// `HOSTNAME`.
    name: String,
    /// `FLUID_DATASET_NAMESPACE`, or `FLUID_RUNTIME_NS` in a ThinRuntime.
    namespace: String,
    /// `FLUID_RUNTIME_NAME`, in a ThinRuntime.
    runtime: String,
    /// `FLUID_RUNTIME_COMPONENT_TYPE`, which is empty in a ThinRuntime.
    component: String,
    /// `FLUID_RUNTIME_MOUNT_PATH` or `MOUNT_POINT`.
    target: Option<PathBuf>,
    /// `MOUNT_OPTIONS`, in a ThinRuntime.
    options: String,
    /// `POD_ROLE`, which our ThinRuntime profile sets from a label.
    role: String,
    /// The directory for a master's state.
    state: PathBuf,
}

impl PodEnv {
    fn current() -> PodEnv {
        let var = |name| std::env::var(name).unwrap_or_default();
        let target = ["FLUID_RUNTIME_MOUNT_PATH", "MOUNT_POINT"].into_iter().find_map(std::env::var_os);
        let component = var("FLUID_RUNTIME_COMPONENT_TYPE");
        PodEnv {
            name: var("HOSTNAME"),
            namespace: var(if component.is_empty() { "FLUID_RUNTIME_NS" } else { "FLUID_DATASET_NAMESPACE" }),
            runtime: var("FLUID_RUNTIME_NAME"),
            component,
            target: target.map(PathBuf::from),
            options: var("MOUNT_OPTIONS"),
            role: var("POD_ROLE"),
            state: state_dir(),
        }
    }

    /// Returns whether this client serves all Pods on its node. A client that Fluid's webhook
    /// injects into a Pod serves only that Pod, and exits with it.
    fn serves_whole_node(&self) -> bool {
        self.component == "client" || self.role == "thin-fuse"
    }
}

/// Runs this Pod's component until it exits.
///
/// # Errors
/// Returns [`Kind::Invalid`] if the configuration lacks the component, or the error of the
/// underlying command.
pub(super) fn run(path: &Path, config: &RuntimeConfig) -> Result<()> {
    let pod = PodEnv::current();
    let fs_size = |dir: &Path| Ok(usage(dir, STATFS_TIMEOUT)?.map(|stat| stat.f_blocks * stat.f_frsize));
    let mut args = arguments(&pod, path, config, fs_size)?;
    match pod.component.as_str() {
        "master" => {
            remove_other_states()?;
            count::start(path.into())?;
        }
        "worker" => {}
        _ => {
            // In a ThinRuntime, nothing else creates the mountpoint.
            create_mountpoint(target(&pod, config))?;
            // Use the node supervisor if there is one, so that the mount outlives this container.
            let service = run_dir().join("supervisor.sock");
            let is_kept = || container::is_kept(&source(path), target(&pod, config));
            if pod.serves_whole_node() && (UnixStream::connect(&service).is_ok() || is_kept()) {
                args.push(format!("--supervisor={}", service.display()));
            }
            start_column_updates(&pod, path, &args);
        }
    }
    let mut command = parse(args)?;
    if let Role::Worker(worker) = &mut command {
        worker.configured_sources = Some(sources_in(path.into()));
    }
    command.run()
}

/// Returns the name that the operator has given this master's state.
fn state_name() -> Option<String> {
    std::env::var("STATE").ok().filter(|name| !name.is_empty())
}

pub(super) fn state_dir() -> PathBuf {
    Path::new(STATE_VOLUME).join(state_name().as_deref().unwrap_or("master"))
}

/// Removes what earlier runtimes of the same name have left in this master's volume.
pub(super) fn remove_other_states() -> Result<()> {
    let Some(own) = state_name() else { return Ok(()) };
    for entry in fs_err::read_dir(STATE_VOLUME)? {
        // Only the operator's names, which start with a UID.
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name().to_string_lossy().into_owned()))?;
        if name != own && name.split('-').map(str::len).take(5).eq([8, 4, 4, 4, 12]) {
            fs_err::remove_dir_all(path)?;
        }
    }
    Ok(())
}

/// Returns the dataset's sources. A DataLoad has no keys, so workers read these with their own. The
/// file is read each time, because Fluid updates it when the dataset changes.
fn sources_in(path: PathBuf) -> ConfiguredSources {
    let specs = |config: RuntimeConfig| config.sources().filter_map(|mount| Some(mount.source().ok()?.0)).collect();
    ConfiguredSources(Arc::new(move || RuntimeConfig::read(&path).map(specs).unwrap_or_default()))
}

/// Starts updating the columns of `kubectl get dataset`, if this is a ThinRuntime that joins an EFC
/// cluster.
fn start_column_updates(pod: &PodEnv, path: &Path, args: &[String]) {
    let masters = args.iter().rev().find_map(|arg| arg.strip_prefix("master="));
    let Some(masters) = masters else { return };
    if !pod.component.is_empty() || pod.runtime.is_empty() {
        return;
    }
    let columns = ColumnUpdater {
        config: path.into(),
        namespace: pod.namespace.clone(),
        name: pod.runtime.clone(),
        masters: split_masters(masters),
    };
    if let Err(e) = columns.start() {
        eprintln!("efc: warning: `kubectl get dataset` will show no numbers: {e}");
    }
}

/// Creates the mountpoint, and keeps the node's other users from it. Pods get it as a bind mount.
pub(super) fn create_mountpoint(path: &Path) -> Result<()> {
    // Fluid mounts at `KIND-fuse` in a directory of the dataset. With any other name, the
    // directory above may not be the dataset's own.
    if let Some(dir) = path.parent()
        && path.to_string_lossy().ends_with("-fuse")
    {
        create_private(dir)?;
    }
    // Accessing an existing mount could hang, because it may be waiting for this process.
    if Mount::existing(path).is_ok() {
        return Ok(());
    }
    fs_err::create_dir_all(path).map_err(|e| Error::from(e).with("path", path.display()))
}

/// Runs another `efc` command in this process.
pub(super) fn command(args: Vec<String>) -> Result<()> {
    parse(args)?.run()
}

pub(super) fn parse(args: Vec<String>) -> Result<Role> {
    let invalid = |e: clap::Error| Error::new(Kind::Invalid, format!("invalid options for this runtime: {e}"));
    Role::try_parse_from(std::iter::once("efc".into()).chain(args)).map_err(invalid)
}

fn target<'a>(pod: &'a PodEnv, config: &'a RuntimeConfig) -> &'a Path {
    match config.target_path.as_os_str().is_empty() {
        true => pod.target.as_deref().unwrap_or(Path::new("")),
        false => &config.target_path,
    }
}

/// Builds the component's command line. `fs_size` returns the size in bytes of the file system at a
/// path, if it is known.
fn arguments(
    pod: &PodEnv,
    path: &Path,
    config: &RuntimeConfig,
    fs_size: impl Fn(&Path) -> Result<Option<u64>>,
) -> Result<Vec<String>> {
    let needed = |component: &Option<Component>| {
        let text = || format!("{} has no {}", path.display(), pod.component);
        component.clone().ok_or_else(|| Error::new(Kind::Invalid, text()))
    };
    match pod.component.as_str() {
        "master" => master(pod, &needed(&config.master)?),
        "worker" => worker(pod, &needed(&config.worker)?, &masters(config), fs_size),
        "client" | "" => Ok(client(pod, path, config)),
        other => Err(Error::new(Kind::Invalid, format!("FLUID_RUNTIME_COMPONENT_TYPE={other} is not known"))),
    }
}

fn master(pod: &PodEnv, component: &Component) -> Result<Vec<String>> {
    let number = pod.name.rsplit_once('-').and_then(|(_, number)| number.parse::<u32>().ok());
    let number = number.ok_or_else(|| {
        Error::new(Kind::Invalid, format!("HOSTNAME={} must be a Pod name that ends in its ordinal", pod.name))
    })?;
    let peers: Vec<String> = (0..component.replicas).map(|i| format!("{}={}", i + 1, address(component, i))).collect();
    let mut args: Vec<String> = ["master", "--listen=[::]:7480", "--http=[::]:7481"].map(String::from).into();
    args.push(format!("--node-id={}", number + 1));
    args.push(format!("--peers={}", peers.join(",")));
    if !component.options.contains_key("data-dir") {
        args.push(format!("--data-dir={}", pod.state.display()));
    }
    args.extend(flags(&component.options));
    Ok(args)
}

fn worker(
    pod: &PodEnv,
    component: &Component,
    masters: &[String],
    fs_size: impl Fn(&Path) -> Result<Option<u64>>,
) -> Result<Vec<String>> {
    let mut args: Vec<String> = ["worker", "--listen=[::]:7100", "--http=[::]:7101"].map(String::from).into();
    args.push(format!("--id={}", pod.name));
    args.push(format!("--advertise={}.{}", pod.name, component.service.name));
    args.push(format!("--master={}", masters.join(",")));
    let mut has_memory = false;
    for level in &component.tiered_store_levels {
        for (dir, quota) in level.mount_paths.iter().zip(&level.quotas) {
            // Kubernetes writes GiB as Gi and GB as G, so append the missing B. Raising a quota
            // later does not resize the volume, so cap the quota at the size of the file system.
            let quota = parse_bytes(&format!("{quota}B"))?;
            let bytes = fs_size(dir)?.filter(|fs_size| *fs_size > 0).map_or(quota, |fs_size| quota.min(fs_size));
            // A worker has only one memory tier, so further MEM levels are treated as disks.
            if level.medium_type == "MEM" && !std::mem::replace(&mut has_memory, true) {
                args.push(format!("--cache-memory={bytes}:{}", dir.display()));
            } else {
                // Other workers on this node may have been given the same directory.
                let own = dir.join(&pod.namespace).join(&pod.name);
                args.push(format!("--cache-dir={}:{bytes}", own.display()));
            }
        }
    }
    if !has_memory && !component.options.contains_key("cache-memory") {
        args.push("--cache-memory=0".into());
    }
    args.extend(flags(&component.options));
    Ok(args)
}

/// Converts a component's options to command-line flags of the same names.
fn flags(options: &BTreeMap<String, String>) -> impl Iterator<Item = String> {
    options.iter().map(|(name, value)| match value.as_str() {
        "" | "true" => format!("--{name}"),
        value => format!("--{name}={value}"),
    })
}

/// Turns `NAME=` and `NAME=true` into `NAME` if that option is a flag. Fluid writes maps this way.
pub(super) fn bare_flag(option: &str) -> String {
    let name = option.strip_suffix("=true").or(option.strip_suffix('='));
    let is_flag = |name: &&str| OPTIONS.iter().any(|o| o.name == *name && o.value.is_empty());
    name.filter(is_flag).unwrap_or(option).into()
}

fn source(path: &Path) -> String {
    format!("fluid://{}", path.display())
}

fn client(pod: &PodEnv, path: &Path, config: &RuntimeConfig) -> Vec<String> {
    let subtype = if pod.component.is_empty() { "efc-thin" } else { "efc-cache" };
    let writes = ["ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
    let is_writable = config.access_modes.iter().any(|mode| writes.contains(&mode.as_str()));
    let mut options = vec![if is_writable { "rw" } else { "ro" }.to_string(), format!("subtype={subtype}")];
    let masters = masters(config);
    if !masters.is_empty() {
        options.push(format!("master={}", masters.join(";")));
    }
    let own = config.client.iter().flat_map(|client| &client.options);
    options.extend(own.map(|(name, value)| bare_flag(&text(name.clone(), Some(value.clone())))));
    // Ignore `ro` and `rw`, because the dataset's access modes decide whether the mount is
    // writable.
    let extra = pod.options.split(',').filter(|o| !matches!(*o, "" | "ro" | "rw"));
    options.extend(extra.map(bare_flag));
    let mut args = vec!["mount".into(), "--foreground".into(), source(path)];
    args.push(target(pod, config).display().to_string());
    args.extend(options.into_iter().flat_map(|o| ["-o".into(), o]));
    args
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = r#"{"mounts":[],"accessModes":["ReadWriteMany"],"targetPath":"/runtime-mnt/cache/default/demo/cache-fuse",
        "master":{"enabled":true,"name":"demo-master","options":{"log-level":"debug"},"replicas":3,"service":{"name":"svc-demo-master"}},
        "worker":{"enabled":true,"name":"demo-worker","options":{"allow-local-sources":"true"},"replicas":2,"service":{"name":"svc-demo-worker"},
          "tieredStoreLevels":[{"mountPaths":["/dev/shm"],"mediumType":"MEM","quotas":["4Gi"]},
            {"mountPaths":["/a","/b"],"mediumType":"HDD","quotas":["100Gi","50G"]}]},
        "client":{"enabled":true,"name":"demo-client","options":{"readahead":"64MiB","writeback":""},"service":{"name":""}}}"#;

    fn args(component: &str, name: &str, options: &str) -> Vec<String> {
        let pod = PodEnv {
            name: name.into(),
            namespace: "ns".into(),
            runtime: String::new(),
            component: component.into(),
            target: None,
            options: options.into(),
            role: String::new(),
            state: state_dir(),
        };
        let config = RuntimeConfig::parse(CONFIG).expect("config");
        // The disk at /a is smaller than its quota.
        let fs_size = |dir: &Path| Ok((dir == Path::new("/a")).then_some(1 << 30));
        let args = arguments(&pod, Path::new("/etc/fluid/config/runtime.json"), &config, fs_size).expect("arguments");
        parse(args.clone()).expect("a command");
        args
    }

    #[test]
    fn the_node_id_of_a_master_follows_its_pod_ordinal() {
        assert_eq!(
            args("master", "demo-master-1", "").join(" "),
            "master --listen=[::]:7480 --http=[::]:7481 --node-id=2 \
             --peers=1=demo-master-0.svc-demo-master:7480,2=demo-master-1.svc-demo-master:7480,3=demo-master-2.svc-demo-master:7480 \
             --data-dir=/var/lib/efc/master --log-level=debug"
        );
    }

    #[test]
    fn worker_tiers_are_capped_at_the_size_of_their_file_system() {
        let masters: Vec<String> = (0..3).map(|i| format!("demo-master-{i}.svc-demo-master:7480")).collect();
        assert_eq!(
            args("worker", "demo-worker-0", "").join(" "),
            format!(
                "worker --listen=[::]:7100 --http=[::]:7101 --id=demo-worker-0 --advertise=demo-worker-0.svc-demo-worker \
                 --master={} --cache-memory=4294967296:/dev/shm --cache-dir=/a/ns/demo-worker-0:1073741824 --cache-dir=/b/ns/demo-worker-0:50000000000 --allow-local-sources",
                masters.join(",")
            )
        );
    }

    #[test]
    fn client_arguments_follow_the_configuration() {
        let expected = |subtype: &str, more: &str| {
            format!(
                "mount --foreground fluid:///etc/fluid/config/runtime.json /runtime-mnt/cache/default/demo/cache-fuse \
                 -o rw -o subtype={subtype} -o master=demo-master-0.svc-demo-master:7480;demo-master-1.svc-demo-master:7480;\
                 demo-master-2.svc-demo-master:7480 -o readahead=64MiB -o writeback{more}"
            )
        };
        assert_eq!(args("client", "demo-client-x", "").join(" "), expected("efc-cache", ""));
        assert_eq!(args("", "demo-fuse-x", "ro,memory=2GiB").join(" "), expected("efc-thin", " -o memory=2GiB"));
        let flags = ["writeback=", "writeback=true", "path_style=true"].map(bare_flag);
        assert_eq!(flags, ["writeback", "writeback", "path_style=true"]);
    }

    /// The golden files were written by Fluid's controllers (1.1.0-36f0467) for a CacheRuntime and
    /// a ThinRuntime in a real cluster.
    #[test]
    fn real_fluid_configurations_produce_the_expected_arguments() {
        let run = |text: &str, component: &str, name: &str| {
            let config = RuntimeConfig::parse(text).expect("config");
            let sources: Vec<_> = config.mounts.iter().map(|m| (m.name.as_str(), m.mount_point.as_str())).collect();
            assert_eq!(sources, [("train", "s3://demo"), ("labels", "nfs://10.88.0.1/srv/nas/labels")]);
            let name = name.into();
            let namespace = "default".into();
            let pod = PodEnv { name, namespace, component: component.into(), ..PodEnv::default() };
            arguments(&pod, Path::new("/f"), &config, |_| Ok(None)).expect("arguments").join(" ")
        };
        let cache = include_str!("golden/runtime.json");
        assert_eq!(
            run(cache, "worker", "photos-worker-0"),
            "worker --listen=[::]:7100 --http=[::]:7101 --id=photos-worker-0 --advertise=photos-worker-0.svc-photos-worker \
             --master=photos-master-0.svc-photos-master:7480 --cache-memory=209715200:/dev/shm \
             --cache-dir=/etc/fluid/mount/tiered-store/level-1-index-0-hostpath/default/photos-worker-0:1073741824"
        );
        assert_eq!(
            run(cache, "client", "photos-client-x"),
            "mount --foreground fluid:///f /runtime-mnt/cache/default/photos/cache-fuse -o rw -o subtype=efc-cache \
             -o master=photos-master-0.svc-photos-master:7480 -o gid=65532 -o uid=65532"
        );
        assert_eq!(
            run(include_str!("golden/config.json"), "", "thinphotos-fuse-x"),
            "mount --foreground fluid:///f /runtime-mnt/thin/default/thinphotos/thin-fuse -o rw -o subtype=efc-thin"
        );
    }

    #[test]
    fn only_the_directory_of_a_dataset_is_closed_to_other_users() {
        use std::os::unix::fs::PermissionsExt;
        for (name, mode) in [("efc-fuse", 0o700), ("thin-fuse", 0o700), ("data", 0o755)] {
            let dir = tempfile::tempdir().expect("dir");
            fs_err::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).expect("chmod");
            create_mountpoint(&dir.path().join(name)).expect("a mountpoint");
            assert!(dir.path().join(name).is_dir());
            assert_eq!(fs_err::metadata(dir.path()).expect("stat").permissions().mode() & 0o777, mode, "{name}");
        }
    }
}
