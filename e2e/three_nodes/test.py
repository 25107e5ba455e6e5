"""test.py PROGRAM installs the chart and a Fluid runtime on three real nodes, and breaks things under a load.

The applications must see no error, no wrong byte and no lock with two holders. `./run kubernetes`
installs what this needs and runs it.
"""

import base64
import contextlib
import hashlib
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import time

import fluid
import oss2
import yaml
from cluster import ALIBABA_NAS, HERE, NODES, STATE, STORE, STORE_ROOT, Cluster, apply, cgroups, get, is_ready, isolate, relay, run, spawn, wait_for

PROGRAM = pathlib.Path(sys.argv[1]).resolve()
ROOT = HERE.parent.parent
K8S = ROOT / "k8s"
MASTERS = [f"efc-master-{i}" for i in range(3)]
ENDPOINT = f"endpoint={STORE}"
KEY = {"name": "key", "namespace": "default"}
# What users are promised.
LEADER_SECONDS = 60
SECRET_SECONDS = 120
# For everything else, on a busy machine.
TIMEOUT = 180
KEEP_NODE = {"cluster-autoscaler.kubernetes.io/scale-down-disabled", "karpenter.sh/do-not-disrupt"}
# A rate in bytes per second at which an upload outlasts every timeout of this test.
CRAWL = 2048


def kubectl(*arguments):
    return run("kubectl", "-n", "efc", *arguments)


def efc(*arguments):
    masters = ",".join(f"{name}.efc-master.efc.svc:7480" for name in MASTERS)
    keys = [f"AWS_ACCESS_KEY_ID={STORE_ROOT[0]}", f"AWS_SECRET_ACCESS_KEY={STORE_ROOT[1]}"]
    return json.loads(run("env", *keys, PROGRAM, *arguments, "--master", masters, "--pki", STATE / "admin", "--json"))


def definitions():
    volumes = [{**volume, "used": None} for volume in efc("volume", "list")["volumes"]]
    return efc("dataset", "list"), volumes


def pods(component=None):
    selector = f"app.kubernetes.io/component={component}" if component else "app.kubernetes.io/name=efc"
    return get("-n", "efc", "pods", "-l", selector)["items"]


def homes():
    return {pod["metadata"]["name"]: pod["spec"].get("nodeName") for pod in pods("master")}


def wait_for_pods():
    # Three masters, two controllers that place them, and three pods on each node.
    wait_for("EFC's pods", TIMEOUT, lambda: [is_ready(pod) for pod in pods() if pod["status"]["phase"] != "Succeeded"] == [True] * 14)
    assert sorted(homes().values()) == NODES, homes()


def install(tag):
    # The controller needs the images of the CSI provisioner and resizer, which are not here.
    run("helm", "install", "efc", K8S / "chart", "-n", "efc", "--set", f"image.tag={tag},controller.replicas=0,workloadIdentity.awsEndpoint={STORE}")


def make_images():
    """Makes two versions from the debug build. The loader ignores the bytes that set them apart."""
    run("objcopy", "--strip-all", PROGRAM, "efc")
    for version in ["old", "new"]:
        with open("efc", "a") as program:
            program.write(version)
        run("env", "EFC_IMAGE_COMPRESSION=0", sys.executable, K8S / "image/build.py", version, f"{version}-image.tar", "efc")


def secret(name, key, namespace="default"):
    metadata = {"name": name, "namespace": namespace}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"akId": key, "akSecret": f"{key}-secret"}}


def add_key(key, policy="readwrite"):
    run("mc", "admin", "user", "add", "store", key, f"{key}-secret")
    run("mc", "admin", "policy", "attach", "store", policy, "--user", key)


def claim(name, attributes, mode="ReadWriteMany", **csi):
    """Creates a volume and its claim. Returns a pod's volume for it, and the fields of its mount."""
    size, csi = {"storage": "1Gi"}, {"driver": "csi.efc.io", "volumeHandle": name, "volumeAttributes": attributes, **csi}
    specs = {
        "PersistentVolume": {"capacity": size, "accessModes": [mode], "csi": csi},
        "PersistentVolumeClaim": {"volumeName": name, "accessModes": [mode], "resources": {"requests": size}},
    }
    apply(*({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec} for kind, spec in specs.items()))
    return {"persistentVolumeClaim": {"claimName": name}}, {}


def application(name, node, data, script=None):
    """Returns a pod that has the volume `data` at /data. It runs a shell script once, or else load.py for ever."""
    directories = {"usr": "/usr", "test": str(HERE), "out": str(STATE / "out")}
    mounts = [{"name": name, "mountPath": f"/{name}", "readOnly": name != "out"} for name in directories]
    container = {"name": "load", "image": "test.local/shell:1", "volumeMounts": [{"name": "data", "mountPath": "/data", **data[1]}, *mounts]}
    container["command"] = ["/bin/sh", "-ec", f"cd /data; {script}"] if script else ["/usr/bin/python3", "/test/load.py"]
    spec = {
        "nodeName": node,
        "terminationGracePeriodSeconds": 1,
        "restartPolicy": "Never" if script else "Always",
        "containers": [container],
        "volumes": [{"name": "data", **data[0]}, *({"name": name, "hostPath": {"path": path}} for name, path in directories.items())],
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def finish(pod):
    """Runs a pod to its end, and returns its output."""
    name = pod["metadata"]["name"]
    apply(pod)
    wait_for(f"the end of {name}", TIMEOUT, lambda: get("pod", name)["status"]["phase"] == "Succeeded")
    return run("kubectl", "logs", name)


def exists(pod):
    return bool(run("kubectl", "get", "pod", pod, "--ignore-not-found"))


def delete_pods(namespace, *names):
    """Deletes pods that come back under their names, and waits until the former ones are gone.

    kubectl 1.34 can miss the deletion, and then waits for the successor's (kubernetes#135562).
    """

    def uids(*which):
        return set(run("kubectl", "-n", namespace, "get", "pods", *which, "-o", "jsonpath={..metadata.uid}").split())

    former = uids(*names)
    assert former
    run("kubectl", "-n", namespace, "delete", "pods", "--wait=false", *(names or ["--all"]))
    wait_for("the end of the deleted pods", 120, lambda: not former & uids())


def event(name, reason):
    """Waits for an event about an object, and returns its message."""
    selector = f"--field-selector=involvedObject.name={name},reason={reason}"
    return wait_for(f"the event {reason} of {name}", TIMEOUT, lambda: get("events", selector)["items"])[0]["message"]


def wait_for_annotations(node, is_kept):
    annotations = lambda: KEEP_NODE & get("node", node)["metadata"]["annotations"].keys()
    wait_for(f"the annotations of {node}", TIMEOUT, lambda: annotations() == (KEEP_NODE if is_kept else set()))


def stored(directory):
    return {json.loads(line)["key"] for line in run("mc", "ls", "--json", f"store/{directory}/").splitlines()}


def reports(pod):
    path = STATE / "out" / pod
    return path.read_text().splitlines() if path.exists() else []


def check_load(nodes=NODES, kind="load"):
    """Waits until the applications make progress, and checks all that they have reported."""
    before = {f"{kind}-{node}": len(reports(f"{kind}-{node}")) for node in nodes}
    wait_for("the applications", TIMEOUT, lambda: all(len(reports(pod)) > count + 1 for pod, count in before.items()))
    lines = [line for node in NODES for line in reports(f"{kind}-{node}")]
    errors = [line for line in lines if not line.startswith("count ")]
    assert not errors, "\n".join(errors[:10])
    assert len(set(lines)) == len(lines), "two pods held the lock at once"
    return len(lines)


def mount_processes():
    """Returns the pids of the mount processes on all nodes."""
    found = subprocess.run("grep -lsx efc-mount /proc/[0-9]*/comm", shell=True, capture_output=True, text=True)
    return {int(path.split("/")[2]) for path in found.stdout.split()}


def in_pod(name, *command):
    return run("kubectl", "exec", name, "--", *command)


def runtime_homes():
    return {pod["metadata"]["name"]: pod["spec"].get("nodeName") for pod in fluid.pods("master")}


def runtime_state():
    """Returns the name of the Fluid runtime's cluster, and its clients' sessions."""
    status, sessions = (json.loads(in_pod("photos-master-2", "efc", command, "--json")) for command in ["status", "sessions"])
    return status["cluster"], sorted(session["session"] for session in sessions["sessions"])


def check_strangers(master, worker, source):
    """Checks that a pod of another namespace can neither read a runtime nor administer it, even with a certificate of its own."""
    address = get("pod", master)["status"]["podIP"]
    commands = ["status", "cache evict --all", f"workers drain {worker}", f"cache stat {source}"]
    lines = [f"efc {command} --master {address}:7480 {trust}" for trust in ["--insecure", "--pki=/pki"] for command in commands]
    script = "".join(f'echo "$({line} 2>&1; echo status $?)" & ' for line in lines) + "wait"
    said = run("kubectl", "-n", "other", "exec", "stranger", "--", "sh", "-c", script)
    assert len(re.findall("^efc: .*(certificate|--insecure).*\nstatus [1-9]", said, re.MULTILINE)) == len(lines), said


def refused(word, *arguments):
    try:
        efc(*arguments)
    except AssertionError as error:
        assert word in str(error), error
    else:
        raise AssertionError(f"{arguments} was accepted")


class Test:
    def __init__(self):
        self.cluster = Cluster()
        self.rates = {}
        self.slow_store = relay(9002, 9000, self.rates)

    def check_masters(self):
        wait_for("a leader", LEADER_SECONDS, lambda: efc("sessions") is not None)
        assert definitions() == self.definitions, "the masters have lost something"

    def start_kubernetes(self):
        self.cluster.start()

    def install_the_chart(self):
        run("kubectl", "create", "namespace", "efc")
        run("kubectl", "label", "namespace", "efc", "pod-security.kubernetes.io/enforce=privileged")
        install("old")
        run("mc", "mb", "store/data", "store/backups")
        add_key("first")
        (STATE / "admin").mkdir()
        for name, content in get("-n", "efc", "secret", "efc-pki-admin")["data"].items():
            (STATE / "admin" / name).write_bytes(base64.b64decode(content))
        wait_for_pods()
        wait_for("the workers' zones", TIMEOUT, lambda: [worker["zone"] for worker in efc("workers")["workers"]] == ["z1"] * 3)

    def run_a_script_like_fluids_in_the_image_for_root(self):
        script = """function log() { echo -e ">>> $(date '+%Y') $1"; }
            n=0; while [[ 3 -gt $n ]]; do n=`expr $n + 1`; done; log "user $(id -u) counted $n"
        """
        run("kubectl", "run", "script", "--image=efc.io/efc:old-root", "--restart=Never", "--command", "--", "bash", "-c", 'time bash -ec "$0"', script)
        wait_for("the script", TIMEOUT, lambda: "user 0 counted 3" in run("kubectl", "logs", "script"))

    def follow_the_recipe_for_two_volumes(self):
        page = (ROOT / "docs/guides/recipes/volumes.md").read_text()
        script = "".join(re.findall(r"^```sh\n(.*?)^```", page, re.MULTILINE | re.DOTALL))
        keys = ["AWS_ACCESS_KEY_ID=first", "AWS_SECRET_ACCESS_KEY=first-secret"]
        run("mc", "mb", "store/recipe")
        run("env", "-C", ROOT, *keys, "BUCKET=recipe", f"ENDPOINT={STORE}", "IMAGE=efc.io/efc:old", "bash", "-exc", script, timeout=TIMEOUT)
        assert run("mc", "cat", "store/recipe/shared/latest") == "two\n"
        wait_for("the end of the mounts", TIMEOUT, lambda: not mount_processes())

    def start_applications_with_a_secret_a_dataset_and_a_role(self):
        efc("dataset", "create", "data", "s3://data", "-o", ENDPOINT)
        efc("volume", "create", "data", "s3://data", "-o", ENDPOINT, "--size", "1GiB")
        self.definitions = definitions()
        (STATE / "out").mkdir()
        bucket = {"source": "s3://data", "options": ENDPOINT}
        # MinIO derives the role's name from the audience.
        role = base64.urlsafe_b64encode(hashlib.sha1(b"sts.amazonaws.com").digest()).decode().rstrip("=")
        volumes = [
            claim("bucket", bucket, nodePublishSecretRef=KEY),
            claim("dataset", {"source": "dataset://data"}, nodePublishSecretRef=KEY),
            claim("role", {**bucket, "roleArn": f"arn:minio:iam:::role/{role}"}),
        ]
        apply(secret("key", "first"), *(application(f"load-{node}", node, volume) for node, volume in zip(NODES, volumes)))
        check_load()

    def change_the_secret(self):
        add_key("second")
        apply(secret("key", "second"))
        self.revoke_at = time.monotonic() + SECRET_SECONDS

    def revoke_the_old_key(self):
        time.sleep(max(0, self.revoke_at - time.monotonic()))
        run("mc", "admin", "user", "remove", "store", "first")
        check_load()

    def delete_two_masters(self):
        delete_pods("efc", *MASTERS[1:])
        self.check_masters()
        check_load()

    def delete_every_pod(self):
        before = homes()
        delete_pods("efc")
        self.check_masters()
        wait_for_pods()
        assert homes() == before
        check_load()

    def kill_the_mounts_whose_containers_are_gone(self):
        killed = mount_processes()
        assert len(killed) == len(NODES), killed
        for pid in killed:
            os.kill(pid, signal.SIGKILL)
        check_load()
        for pid in mount_processes() - killed:
            environment = dict(entry.split("=", 1) for entry in pathlib.Path(f"/proc/{pid}/environ").read_text().split("\0") if entry)
            assert "BEGIN CERTIFICATE" in pathlib.Path(f"/proc/{pid}/root{environment['SSL_CERT_FILE']}").read_text()

    def kill_a_mount_for_memory(self):
        [memory] = [group for group in cgroups("n1") if "memory" in group.parts]
        [group] = [path.parent for path in memory.glob("efc/*/cgroup.procs") if path.read_text()]
        limit = (group / "memory.limit_in_bytes").read_text()
        deadline = time.monotonic() + TIMEOUT
        # The kernel refuses a limit below the usage, so the limit follows the usage down.
        while "oom_kill 0" in (group / "memory.oom_control").read_text():
            assert time.monotonic() < deadline, "the kernel has killed nothing"
            with contextlib.suppress(OSError):
                (group / "memory.limit_in_bytes").write_text(str(int((group / "memory.usage_in_bytes").read_text()) - 4096))
            time.sleep(0.001)
        (group / "memory.limit_in_bytes").write_text(limit)
        check_load()

    def run_commands_without_naming_the_masters(self):
        for component in ["master", "worker", "mount", "csi"]:
            kubectl("exec", pods(component)[0]["metadata"]["name"], "--", "efc", "status")

    def try_the_drivers_rights_on_other_things(self):
        [driver] = [pod["metadata"]["name"] for pod in pods("csi") if pod["spec"]["nodeName"] == "n1"]
        token = kubectl("create", "token", "efc-csi", "--bound-object-kind=Pod", f"--bound-object-name={driver}").strip()
        for thing, change, word in [
            ("pods/load-n2", {"metadata": {"finalizers": ["efc.io/uploads"]}}, "only the node"),
            ("nodes/n2", {"metadata": {"annotations": {"efc.io/pending-writes": ""}}}, "only the node"),
            ("pods/load-n1", {"spec": {"containers": [{"name": "load", "image": "other"}]}}, "only its own"),
            ("pods/load-n1", {"metadata": {"finalizers": ["efc.io/other"]}}, "only its own"),
            ("nodes/n1", {"metadata": {"labels": {"kubernetes.io/os": None}}}, "only its own"),
        ]:
            patch = ["curl", "-s", "--noproxy", "*", "--cacert", STATE / "ca.crt", "-XPATCH", "-d", json.dumps(change), f"-HAuthorization: Bearer {token}"]
            reply = run(*patch, "-HContent-Type: application/strategic-merge-patch+json", f"https://10.88.0.1/api/v1/{'namespaces/default/' * ('pods' in thing)}{thing}")
            assert word in reply, reply

    def drain_a_node(self):
        drain = ["drain", "--ignore-daemonsets", "--pod-selector=app.kubernetes.io/component=master"]
        node, other = homes()[MASTERS[1]], homes()[MASTERS[2]]
        kubectl(*drain, node)
        second = subprocess.run(["kubectl", *drain, "--timeout=3s", other], capture_output=True, text=True)
        assert second.returncode != 0 and "disruption budget" in second.stderr, second.stderr
        kubectl("uncordon", other)
        # The master looks for another node after a minute, but must not join one of the others.
        wait_for("the release of the node", TIMEOUT, lambda: get("-n", "efc", "configmap", "efc-master")["data"][MASTERS[1]] == "")

        def is_unschedulable():
            pod = get("-n", "efc", "pod", MASTERS[1])
            return "NotIn" in str(pod["spec"].get("affinity")) and "Unschedulable" in str(pod["status"])

        wait_for("the scheduler's verdict", TIMEOUT, is_unschedulable)
        kubectl("uncordon", node)
        wait_for_pods()
        check_load()

    def upgrade_while_a_node_is_down(self):
        # The rollout starts with the last master, so that only one is left for a moment.
        node = homes()[MASTERS[0]]
        options = {"source": "s3://data", "options": f"{ENDPOINT},writeback"}
        apply(application("stranded", node, claim("stranded", options, nodePublishSecretRef=KEY), "sleep 1000"))
        wait_for("a finalizer", TIMEOUT, lambda: get("pod", "stranded")["metadata"].get("finalizers"))
        self.cluster.cut_power(node)
        run("kubectl", "delete", "pod", "stranded", "--force", "--wait=false")
        run("kubectl", "annotate", "pod", "stranded", "efc.io/discard-writes=true")
        apply(secret("backup", "second", "efc"))
        # The test starts the job itself, so its schedule is a leap day.
        backup = f"backup.schedule=0 0 29 2 *,backup.to=s3://backups,backup.secret=backup,backup.options={ENDPOINT}"
        run("helm", "upgrade", "efc", K8S / "chart", "-n", "efc", "--reset-then-reuse-values", "--set", f"image.tag=new,{backup}")

        def is_new(pod):
            return pod["spec"]["containers"][0]["image"].endswith(":new") and is_ready(pod)

        wait_for("two new masters", TIMEOUT, lambda: sum(map(is_new, pods("master"))) == 2)
        self.check_masters()
        check_load([other for other in NODES if other != node])
        wait_for("the release of the dead node's pod", TIMEOUT, lambda: not exists("stranded"))
        self.cluster.boot(node)
        wait_for("the end of the upgrade", TIMEOUT, lambda: all(map(is_new, pods())))
        wait_for_pods()
        check_load()

    def lose_disks(self, names):
        for name, node in homes().items():
            for directory in (STATE / node / "lib/efc/masters").glob(f"*/{name}") if name in names else []:
                shutil.rmtree(directory)
        delete_pods("efc", *names)

    def rebuild_from_the_last_disk(self):
        kubectl("create", "job", "backup", "--from=cronjob/efc-backup")
        kubectl("wait", "--for=condition=Complete", "job/backup", "--timeout=100s")
        self.lose_disks(MASTERS[:2])
        wait_for("the advice", TIMEOUT, lambda: "has lost its data" in kubectl("logs", MASTERS[2]))
        kubectl("exec", MASTERS[2], "--", "efc", "masters", "rebuild")
        self.check_masters()
        wait_for_pods()
        print(f"the applications have counted to {check_load()}")

    def restore_the_scheduled_backup(self):
        # New masters know of no locks, so the applications stop taking them.
        (STATE / "out/no-locks").touch()
        check_load()
        self.lose_disks(MASTERS)
        wait_for("a new cluster", TIMEOUT, lambda: efc("sessions") is not None and not definitions()[1])
        [name] = [json.loads(line)["key"] for line in run("mc", "ls", "--json", "store/backups").splitlines()]
        empty = definitions()
        (STATE / "damaged").write_text(run("mc", "cat", f"store/backups/{name}").replace("data", "date"))
        refused("is damaged", "restore", STATE / "damaged")
        assert definitions() == empty
        efc("restore", f"s3://backups/{name}", "-o", ENDPOINT)
        self.check_masters()
        check_load()

    def add_a_gateway_and_a_scheduled_copy(self):
        kubectl("create", "secret", "generic", "clients", "--from-literal=keys=client:word write=data")
        kubectl("create", "secret", "generic", "store", "--from-literal=AWS_ACCESS_KEY_ID=second", "--from-literal=AWS_SECRET_ACCESS_KEY=second-secret")
        values = {
            "gateway": {"replicas": 1, "noTls": True, "keysSecret": "clients", "envSecret": "store", "options": "rw"},
            "syncs": {"copy": {"schedule": "0 0 29 2 *", "args": ["dataset://data/sent", "s3://backups/copy", "-o", ENDPOINT], "envSecret": "store"}},
        }
        run("helm", "upgrade", "efc", K8S / "chart", "-n", "efc", "--reset-then-reuse-values", "-f", "-", stdin=json.dumps(values))
        wait_for("the gateway", TIMEOUT, lambda: any(map(is_ready, pods("gateway"))))
        url = f"http://{pods('gateway')[0]['status']['podIP']}:7490/webhdfs/v1/data/sent/file?op=CREATE&data=true"
        run("curl", "--fail-with-body", "--noproxy", "*", "-u", "client:word", "-XPUT", "-d", "text", url)
        kubectl("create", "job", "copy", "--from=cronjob/efc-sync-copy")
        kubectl("wait", "--for=condition=Complete", "job/copy", "--timeout=100s")
        assert run("mc", "cat", "store/backups/copy/file") == "text"

    def mount_the_volume_from_strmvols_article(self):
        spawn("oss", PROGRAM.parent / "efc-oss-server", "--port=9103", "--bucket=imagenet", "--identity=oss:oss-secret")
        wait_for("OSS", TIMEOUT, lambda: run("curl", "--noproxy", "*", "http://127.0.0.1:9103/-/stats"))
        oss2.Bucket(oss2.Auth("oss", "oss-secret"), "http://127.0.0.1:9103", "imagenet").put_object("data/n01/f", b"picture")
        # Only the driver and the address differ. An address that is not Alibaba's does not imply a region.
        attributes = dict(bucket="imagenet", path="/data", url=relay(9003, 9103), region="cn-hangzhou", directMode="false", resourceLimit="4c8g")
        volume = claim("pv-strmvol", attributes, "ReadOnlyMany", nodeStageSecretRef={"name": "strmvol-secret", "namespace": "default"})
        apply(secret("strmvol-secret", "oss"))
        assert finish(application("strmvol", "n2", volume, "cat n01/f")) == "picture"

    def uninstall_the_chart_under_live_volumes(self):
        run("helm", "uninstall", "efc", "-n", "efc")
        kubectl("delete", "jobs", "--all")
        wait_for("the end of the masters and drivers", TIMEOUT, lambda: not pods("master") and not pods("csi"))
        install("new")
        self.check_masters()
        wait_for_pods()
        check_load()
        run("kubectl", "delete", "pods", "--all")
        wait_for("the end of the mounts", TIMEOUT, lambda: not mount_processes())

    def drain_a_node_whose_job_has_pending_uploads(self):
        policy = [{"Effect": effect, "Action": [f"s3:{action}"], "Resource": [f"arn:aws:s3:::{keys}"]} for effect, action, keys in [("Allow", "*", "*"), ("Deny", "PutObject", "data/refused")]]
        (STATE / "policy").write_text(json.dumps({"Version": "2012-10-17", "Statement": policy}))
        run("mc", "admin", "policy", "create", "store", "picky", STATE / "policy")
        add_key("third", "picky")
        apply(secret("key", "third"))
        self.output = claim("output", {"source": "s3://data", "options": f"endpoint={self.slow_store},writeback"}, nodePublishSecretRef=KEY)
        self.rates.update({b"/job/": CRAWL, b"/neighbour/pending": CRAWL})
        (STATE / "out/content").write_bytes(os.urandom(900_000))
        write_later = "until [ -e /out/go ]; do sleep 0.2; done; cp /out/content neighbour/pending; touch /out/gone; sleep 1000"
        apply(application("neighbour", "n3", self.output, f"mkdir neighbour; echo safe >neighbour/synced; sync neighbour/synced; {write_later}"))
        wait_for("the neighbour", TIMEOUT, lambda: "synced" in stored("data/neighbour"))
        job = application("job", "n3", self.output, "mkdir job; for i in 1 2 3 4 5; do cp /out/content job/$i; done")
        apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": job["metadata"], "spec": {"template": {"spec": job["spec"]}}})
        (STATE / "out/go").touch()
        run("kubectl", "wait", "--for=condition=Complete", "job/job", "--timeout=100s")
        wait_for("the neighbour's file", TIMEOUT, (STATE / "out/gone").exists)
        drain = spawn("drain", "kubectl", "drain", "n3", "--ignore-daemonsets", "--pod-selector=job-name=job")
        [pod] = get("pods", "-l", "job-name=job")["items"]
        message = event(pod["metadata"]["name"], "WaitingForUploads")
        assert "/job/5" in message and "neighbour" not in message, message
        wait_for_annotations("n3", True)
        assert drain.poll() is None and not stored("data/job") & set("12345")
        self.rates[b"/job/"] = 200_000
        assert drain.wait(TIMEOUT) == 0
        self.cluster.cut_power("n3")
        self.check_output("data/job")

    def check_output(self, directory):
        for name in "12345":
            run("mc", "cp", f"store/{directory}/{name}", STATE / "copy")
            assert (STATE / "copy").read_bytes() == (STATE / "out/content").read_bytes()

    def reboot_that_node_with_another_pods_uploads_pending(self):
        self.cluster.boot("n3")
        run("kubectl", "uncordon", "n3")
        event("neighbour", "WritesLost")
        assert "pending changes" in run("kubectl", "describe", "node", "n3")
        assert "pending" not in stored("data/neighbour") and run("mc", "cat", "store/data/neighbour/synced") == "safe\n"
        wait_for_annotations("n3", False)
        run("kubectl", "delete", "pod", "neighbour")

    def report_a_conflict_and_give_a_refused_file_up(self):
        self.rates[b"/contested"] = 0
        finish(application("unlucky", "n1", self.output, "cp /out/content contested; echo text >refused; touch done"))
        run("mc", "pipe", "store/data/contested", stdin="theirs")
        run("kubectl", "delete", "pod", "unlucky", "--wait=false")
        del self.rates[b"/contested"]
        assert "/contested" in event("unlucky", "WriteConflict")
        assert re.search("/refused.*efc.io/discard-writes", event("unlucky", "UploadRefused")) and exists("unlucky")
        run("kubectl", "annotate", "pod", "unlucky", "efc.io/discard-writes=true")
        wait_for("the end of the pod", TIMEOUT, lambda: not exists("unlucky"))
        assert "/refused are discarded" in event("unlucky", "WritesDiscarded") and "done" not in stored("data")

    def create_a_runtime(self, endpoint=STORE, options={}, source="s3://fluid"):
        fluid.create(source, endpoint, "key", options)
        wait_for("the runtime's pods", TIMEOUT, lambda: [is_ready(pod) for pod in fluid.pods()] == [True] * 8)
        for client in fluid.pods("client"):
            wait_for("a mount", TIMEOUT, lambda: in_pod(client["metadata"]["name"], "grep", f"{fluid.TARGET} fuse", "/proc/mounts"))
        assert sorted(runtime_homes().values()) == NODES

    def start_applications_on_a_fluid_runtime(self):
        run("mc", "mb", "store/fluid")
        fluid.install()
        self.create_a_runtime()
        (STATE / "out/no-locks").unlink()
        apply(*(application(f"fluid-{node}", node, fluid.volume()) for node in NODES))
        check_load(kind="fluid")
        for part in "worker", "client":
            in_pod(fluid.pods(part)[0]["metadata"]["name"], "efc", "status")
        assert get("poddisruptionbudget", "photos-master")["status"]["desiredHealthy"] == 2

    def delete_one_two_and_all_of_its_masters(self):
        homes, before = runtime_homes(), runtime_state()
        for count in 1, 2, 3:
            delete_pods("default", *list(homes)[:count])
            assert wait_for("a leader", LEADER_SECONDS, runtime_state) == before, "the masters have lost something"
            check_load(kind="fluid")
            wait_for("the masters", TIMEOUT, lambda: [is_ready(pod) for pod in fluid.pods("master")] == [True] * 3)
            assert runtime_homes() == homes
        run("kubectl", "delete", "pod", *(f"fluid-{node}" for node in NODES))

    def describe_a_dataset_without_a_leader(self):
        masters, nodes = zip(*list(runtime_homes().items())[:2])
        run("kubectl", "cordon", *nodes)
        delete_pods("default", *masters)
        text = f"{masters[0]} waits for the node {nodes[0]}"
        wait_for("the warning", TIMEOUT, lambda: text in run("kubectl", "describe", "dataset", fluid.NAME))
        run("kubectl", "uncordon", *nodes)
        event(fluid.NAME, "LeaderElected")

    def create_the_dataset_again_with_writeback(self):
        cluster, _ = runtime_state()
        run("kubectl", "delete", "dataset,cacheruntime", fluid.NAME)
        wait_for("the end of the runtime", TIMEOUT, lambda: not fluid.pods())
        self.create_a_runtime(self.slow_store, {"writeback": ""})
        assert runtime_state()[0] != cluster
        self.rates[b"/job/"] = CRAWL
        finish(application("writer", "n2", fluid.volume(), "mkdir job; for i in 1 2 3 4 5; do cp /out/content job/$i; done"))
        run("kubectl", "delete", "pod", "writer", "--wait=false")
        wait_for_annotations("n2", True)
        assert exists("writer")
        del self.rates[b"/job/"]
        wait_for("the end of the pod", TIMEOUT, lambda: not exists("writer"))
        self.check_output("fluid/job")
        run("kubectl", "delete", "dataset,cacheruntime", fluid.NAME)

    def start_a_stranger_in_another_namespace(self):
        run("kubectl", "create", "namespace", "other")
        run(PROGRAM, "pki", "init", "theirs")
        run(PROGRAM, "pki", "issue", "admin", "--shared", "--authority", "theirs", "--to", "their-admin")
        run("kubectl", "-n", "other", "create", "secret", "generic", "pki", "--from-file=their-admin")
        container = {"name": "c", "image": "efc.io/efc:new", "command": ["sleep", "3600"], "volumeMounts": [{"name": "pki", "mountPath": "/pki"}]}
        spec = {"containers": [container], "volumes": [{"name": "pki", "secret": {"secretName": "pki"}}]}
        wait_for("the stranger", TIMEOUT, lambda: apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "stranger", "namespace": "other"}, "spec": spec}) is None)
        self.cluster.start_nas()
        (STATE / "photos/cat").write_text("meow\n")

    def run_the_articles_efc_runtime(self):
        fluid.create_efc_runtime("efc-demo", f"{ALIBABA_NAS}:/photos/")
        clients = lambda: get("pods", "-l", "role=efc-fuse")["items"]
        wait_for("the clients", TIMEOUT, lambda: [is_ready(pod) for pod in clients()] == [True] * 3)
        wait_for("the workers", TIMEOUT, lambda: len(json.loads(in_pod("efc-demo-master-0", "efc", "workers", "--json"))["workers"]) == 3)
        names = [pod["metadata"]["name"] for pod in clients()]
        assert [in_pod(name, "cat", "/efc/efc-fuse/cat") for name in names] == ["meow\n"] * 3
        assert len(json.loads(in_pod(names[0], "efc", "sessions", "--json"))["sessions"]) == 3
        check_strangers("efc-demo-master-0", "efc-demo-worker-0", f"nfs://{ALIBABA_NAS}/photos")
        run("kubectl", "delete", "dataset,efcruntime", "efc-demo")

    def run_the_readmes_runtime_and_a_dataload(self):
        text = re.search(r"^```yaml\n(apiVersion: data.fluid.io.*?)^```", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL)[1]
        source = next(yaml.safe_load_all(text))["spec"]["mounts"][0]["mountPoint"]
        wait_for("the end of the former runtime", TIMEOUT, lambda: not fluid.pods())
        self.create_a_runtime(source=source)
        assert "1 files (5 B) are cached" in finish(fluid.loader())
        assert finish(application("reader", "n1", fluid.volume(), "cat train/cat")) == "meow\n"
        check_strangers("photos-master-0", "photos-worker-0", source)


def main():
    begun, test = time.monotonic(), Test()
    for step in [
        test.start_kubernetes,
        test.install_the_chart,
        test.run_a_script_like_fluids_in_the_image_for_root,
        test.follow_the_recipe_for_two_volumes,
        test.start_applications_with_a_secret_a_dataset_and_a_role,
        test.change_the_secret,
        test.delete_two_masters,
        test.delete_every_pod,
        test.kill_the_mounts_whose_containers_are_gone,
        test.kill_a_mount_for_memory,
        test.run_commands_without_naming_the_masters,
        test.try_the_drivers_rights_on_other_things,
        test.drain_a_node,
        test.revoke_the_old_key,
        test.upgrade_while_a_node_is_down,
        test.rebuild_from_the_last_disk,
        test.restore_the_scheduled_backup,
        test.add_a_gateway_and_a_scheduled_copy,
        test.mount_the_volume_from_strmvols_article,
        test.uninstall_the_chart_under_live_volumes,
        test.drain_a_node_whose_job_has_pending_uploads,
        test.reboot_that_node_with_another_pods_uploads_pending,
        test.report_a_conflict_and_give_a_refused_file_up,
        test.start_applications_on_a_fluid_runtime,
        test.delete_one_two_and_all_of_its_masters,
        test.describe_a_dataset_without_a_leader,
        test.create_the_dataset_again_with_writeback,
        test.start_a_stranger_in_another_namespace,
        test.run_the_articles_efc_runtime,
        test.run_the_readmes_runtime_and_a_dataload,
    ]:
        try:
            step()
        except (AssertionError, subprocess.TimeoutExpired):
            subprocess.run("kubectl get pods -A -o wide; kubectl get events -A | tail -n 30", shell=True, timeout=60)
            raise
        print(f"{time.monotonic() - begun:4.0f} s  ok: {step.__name__.replace('_', ' ')}")


isolate(make_images, main)
