//! Tests the container image under runc with a read-only root file system, as Kubernetes runs it.

use efc_e2e::{program, run, wait_for, within};
use efc_testkit::process::Guarded;
use efc_testkit::scratch;
use serde_json::{Value, json};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::kubelet::TIMEOUT;

fn read(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).expect("read")).expect("json")
}

/// Unpacks the image as a container runtime does. Returns its configuration, and that of the
/// variant that runs as root.
fn unpack(image: &Path, dir: &Path) -> [Value; 2] {
    let (layout, root) = (dir.join("layout"), dir.join("rootfs"));
    [&layout, &root].into_iter().for_each(|d| fs::create_dir(d).expect("mkdir"));
    run(Command::new("tar").arg("-C").arg(&layout).arg("-xf").arg(image));
    let blob = |about: &Value| -> PathBuf {
        let (kind, digest) = about["digest"].as_str().and_then(|d| d.split_once(':')).expect("digest");
        layout.join("blobs").join(kind).join(digest)
    };
    let index = read(&layout.join("index.json"));
    let manifests = [0, 1].map(|i| read(&blob(&index["manifests"][i])));
    assert_eq!(manifests[0]["layers"], manifests[1]["layers"]);
    for layer in manifests[0]["layers"].as_array().expect("layers") {
        run(Command::new("tar").arg("-C").arg(&root).arg("-xzf").arg(blob(layer)));
    }
    manifests.map(|manifest| read(&blob(&manifest["config"]))["config"].clone())
}

/// Returns the runc configuration for a container that runs `efc` with these arguments.
fn spec(dir: &Path, args: &[&str]) -> Value {
    // `runc spec` refuses to overwrite an existing file.
    let _ = fs::remove_file(dir.join("config.json"));
    run(Command::new("runc").arg("spec").current_dir(dir));
    let mut spec = read(&dir.join("config.json"));
    spec["process"]["args"] = json!([&["/usr/bin/efc"], args].concat());
    spec["process"]["terminal"] = json!(false);
    assert_eq!(spec["root"]["readonly"], json!(true));
    // Share the test's network namespace, because a new one would have no addresses.
    spec["linux"]["namespaces"].as_array_mut().expect("namespaces").retain(|n| n["type"] != "network");
    spec
}

struct Container {
    process: Guarded,
    name: String,
    state: PathBuf,
}

impl Container {
    /// Starts a container from the mount namespace of the process `node`, and waits until its log
    /// contains `ready`.
    fn start(dir: &Path, name: &str, spec: &Value, node: u32, ready: &str) -> Container {
        fs::write(dir.join("config.json"), spec.to_string()).expect("write");
        let (name, state) = (format!("efc-test-{name}-{}", std::process::id()), dir.join("state"));
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &node.to_string(), "runc", "--root"]).arg(&state);
        command.args(["run", "--bundle"]).arg(dir).arg(&name);
        let mut process = Guarded::spawn(&name, command, dir).expect("runc");
        let log = process.log_path().to_path_buf();
        let is_ready = || fs::read_to_string(&log).is_ok_and(|t| t.contains(ready));
        process.wait_until(ready, TIMEOUT, is_ready).expect("the container should become ready");
        Container { process, name, state }
    }

    /// Returns the pid of the container's first process, as seen from the host.
    fn first(&self) -> u32 {
        let out = run(Command::new("runc").arg("--root").arg(&self.state).args(["state", &self.name])).stdout;
        let state: Value = serde_json::from_slice(&out).expect("json");
        state["pid"].as_u64().expect("pid") as u32
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let mut delete = Command::new("runc");
        delete.arg("--root").arg(&self.state).args(["delete", "--force", &self.name]);
        // Cleanup is best effort.
        let _ = delete.output();
        self.process.stop();
    }
}

#[test]
fn the_image_serves_masters_and_mounts() {
    let dir = scratch("image").expect("dir");
    let path = |name: &str| dir.path().join(name);
    run(Command::new("objcopy").arg("--strip-all").arg(program("efc").expect("program")).arg(path("efc")));
    let build = Path::new(env!("CARGO_MANIFEST_DIR")).join("../k8s/image/build.py");
    run(Command::new("python3")
        .env("EFC_IMAGE_COMPRESSION", "0")
        .arg(build)
        .arg(path("efc"))
        .arg("0.0.0")
        .arg(path("image.tar")));
    let [config, of_root] = unpack(&path("image.tar"), dir.path());
    assert_eq!(of_root["User"], json!("0:0"));
    assert_eq!(config["Entrypoint"], json!(["/usr/bin/efc"]));
    fluid_scripts_run(&path("rootfs"));
    a_master_runs_as_an_ordinary_user(dir.path(), &config);
    mounts_survive_deletion_of_the_image(dir.path());
}

/// Fluid injects a script into its sidecars and runs it with bash. Checks that the image can run a
/// script with the same constructs.
fn fluid_scripts_run(root: &Path) {
    let script = root.join("check.sh");
    let text = "#!/bin/bash\nset -e\nfunction log() {\n  msg=$1\n  echo -e \">>> $(date '+%Y') $msg\"\n}\nn=0\n\
        while [[ 3 -gt $n ]]; do n=`expr $n + 1`; done\nlog \"$1 $n\"\n";
    fs::write(&script, text).expect("write");
    run(Command::new("chmod").arg("+x").arg(&script));
    let output = run(Command::new("chroot").arg(root).args(["bash", "-c", "time /check.sh mounted"])).stdout;
    assert!(String::from_utf8_lossy(&output).contains("mounted 3"), "{}", String::from_utf8_lossy(&output));
    fs::remove_file(script).expect("remove");
}

fn a_master_runs_as_an_ordinary_user(dir: &Path, config: &Value) {
    let mut spec = spec(dir, &["master", "--node-id", "1", "--data-dir", "/tmp/master", "--listen", "127.0.0.1:0"]);
    let (uid, gid) = config["User"].as_str().and_then(|u| u.split_once(':')).expect("user");
    let number = |text: &str| text.parse::<u32>().expect("number");
    assert_ne!(number(uid), 0);
    spec["process"]["user"] = json!({"uid": number(uid), "gid": number(gid)});
    let mounts = spec["mounts"].as_array_mut().expect("mounts");
    mounts.push(json!({"destination": "/tmp", "type": "tmpfs", "source": "tmpfs", "options": ["mode=1777"]}));
    Container::start(dir, "master", &spec, std::process::id(), "\"grpc\"");
}

/// Runs the chart's privileged container, and deletes its image while one of its mounts is in use.
fn mounts_survive_deletion_of_the_image(dir: &Path) {
    let shared = dir.join("shared");
    ["", "source", "mnt", "run"].into_iter().for_each(|d| fs::create_dir(shared.join(d)).expect("mkdir"));
    let shared_dir = shared.display().to_string();
    // Use a private mount namespace, so that other tests do not see these mounts.
    let mut node = Command::new("unshare");
    // Mount the image as an overlay, as container runtimes do. Deleting the lower directory then
    // leaves the mounts on top of the overlay in place.
    ["upper", "work", "merged"].into_iter().for_each(|d| fs::create_dir(dir.join(d)).expect("mkdir"));
    let at = dir.display();
    let text = format!(
        "mount -t overlay image -o lowerdir={at}/rootfs,upperdir={at}/upper,workdir={at}/work {at}/merged && \
         mount --bind {shared_dir} {shared_dir} && mount --make-shared {shared_dir} && touch {shared_dir}/up && exec sleep infinity"
    );
    node.args(["--mount", "--propagation", "private", "sh", "-c", &text]);
    let mut node = Guarded::spawn("node", node, dir).expect("node");
    node.wait_until("its mounts", TIMEOUT, || shared.join("up").exists()).expect("up");

    let (socket, host) = (format!("{shared_dir}/supervisor.sock"), format!("{shared_dir}/host"));
    let mut spec = spec(dir, &["supervisor", "--listen", &socket, "--host-dir", &host]);
    let status = fs::read_to_string("/proc/self/status").expect("status");
    let ours = status.lines().find_map(|l| l.strip_prefix("CapEff:\t")).expect("capabilities");
    let ours = u64::from_str_radix(ours, 16).expect("a number");
    let all: Vec<&str> = CAPABILITIES.iter().enumerate().filter(|(i, _)| ours >> i & 1 == 1).map(|(_, c)| *c).collect();
    for set in ["bounding", "effective", "permitted"] {
        spec["process"]["capabilities"][set] = json!(all);
    }
    spec["process"]["env"] = json!(["PATH=/usr/bin:/bin", format!("EFC_RUN_DIR={shared_dir}/run")]);
    spec["root"]["path"] = json!("merged");
    spec["linux"]["namespaces"].as_array_mut().expect("namespaces").retain(|n| n["type"] != "pid");
    spec["linux"]["maskedPaths"] = json!([]);
    spec["linux"]["readonlyPaths"] = json!([]);
    spec["linux"]["rootfsPropagation"] = json!("rshared");
    spec["linux"]["devices"] = json!([{"path": "/dev/fuse", "type": "c", "major": 10, "minor": 229}]);
    spec["linux"]["resources"]["devices"] = json!([{"allow": true, "access": "rwm"}]);
    let mounts = spec["mounts"].as_array_mut().expect("mounts");
    mounts.retain(|m| m["destination"] != "/sys" && m["destination"] != "/sys/fs/cgroup");
    mounts.push(json!({"destination": "/sys", "type": "bind", "source": "/sys", "options": ["rbind"]}));
    mounts.push(
        json!({"destination": shared_dir, "type": "bind", "source": shared_dir, "options": ["rbind", "rshared"]}),
    );
    let container = Container::start(dir, "mounts", &spec, node.pid(), "listening");
    let first = container.first();

    let (source, mnt, data) =
        (format!("file://{shared_dir}/source"), format!("{shared_dir}/mnt"), format!("{shared_dir}/data"));
    let mut mount = Command::new("nsenter");
    mount.args(["--mount", "--target", &first.to_string(), "/usr/bin/efc", "mount", &source, &mnt]);
    mount.args(["-o", &format!("rw,data_dir={data}"), "--supervisor", &socket]);
    run(mount.env("EFC_RUN_DIR", format!("{shared_dir}/run")));
    let seen = PathBuf::from(format!("/proc/{}/root{mnt}/f", node.pid()));
    let mut open = fs::File::create(seen).expect("create");
    open.write_all(b"before ").expect("write");

    drop(container);
    let in_node = |command: &[&str]| {
        run(Command::new("nsenter").args(["--mount", "--target", &node.pid().to_string()]).args(command));
    };
    in_node(&["umount", dir.join("merged").to_str().expect("utf8")]);
    ["rootfs", "upper"].into_iter().for_each(|d| fs::remove_dir_all(dir.join(d)).expect("delete the image"));
    let server = || {
        let processes = fs::read_dir("/proc").expect("proc").flatten().map(|e| e.path());
        let mut ours = processes.filter(|p| {
            let line = fs::read(p.join("cmdline")).unwrap_or_default();
            let name = fs::read_to_string(p.join("comm")).unwrap_or_default();
            name == "efc-mount\n" && String::from_utf8_lossy(&line).contains(&mnt)
        });
        ours.next().and_then(|p| p.file_name()?.to_str()?.parse::<i32>().ok())
    };
    let killed = server().expect("a mount process");
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(killed), nix::sys::signal::Signal::SIGKILL).expect("kill");
    let written = within(TIMEOUT, move || open.write_all(b"after").and_then(|()| open.sync_all()));
    written.expect("another process serves");
    let next = server().filter(|pid| *pid != killed).expect("another process");
    let environment = fs::read(format!("/proc/{next}/environ")).expect("environment");
    let environment = String::from_utf8_lossy(&environment).into_owned();
    let certificates = environment.split('\0').find_map(|v| v.strip_prefix("SSL_CERT_FILE=")).expect("certificates");
    assert!(fs::read_to_string(certificates).expect("read").contains("BEGIN CERTIFICATE"));
    assert_eq!(fs::read_to_string(shared.join("source/f")).expect("read"), "before after");
    in_node(&["umount", &mnt]);
    wait_for("the end of the mount", TIMEOUT, || Ok(server().is_none())).expect("ended");
}

/// The capability names, indexed by their numbers. See capabilities(7).
const CAPABILITIES: [&str; 41] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_DAC_READ_SEARCH",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETPCAP",
    "CAP_LINUX_IMMUTABLE",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_BROADCAST",
    "CAP_NET_ADMIN",
    "CAP_NET_RAW",
    "CAP_IPC_LOCK",
    "CAP_IPC_OWNER",
    "CAP_SYS_MODULE",
    "CAP_SYS_RAWIO",
    "CAP_SYS_CHROOT",
    "CAP_SYS_PTRACE",
    "CAP_SYS_PACCT",
    "CAP_SYS_ADMIN",
    "CAP_SYS_BOOT",
    "CAP_SYS_NICE",
    "CAP_SYS_RESOURCE",
    "CAP_SYS_TIME",
    "CAP_SYS_TTY_CONFIG",
    "CAP_MKNOD",
    "CAP_LEASE",
    "CAP_AUDIT_WRITE",
    "CAP_AUDIT_CONTROL",
    "CAP_SETFCAP",
    "CAP_MAC_OVERRIDE",
    "CAP_MAC_ADMIN",
    "CAP_SYSLOG",
    "CAP_WAKE_ALARM",
    "CAP_BLOCK_SUSPEND",
    "CAP_AUDIT_READ",
    "CAP_PERFMON",
    "CAP_BPF",
    "CAP_CHECKPOINT_RESTORE",
];
