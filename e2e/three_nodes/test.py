"""test.py PROGRAM installs the chart on three real nodes, and breaks things under a load.

The applications must see no error, no wrong byte and no lock with two holders. `./run kubernetes`
installs what this needs and runs it.
"""

import base64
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

from cluster import HERE, NODES, STATE, STORE, STORE_ROOT, Cluster, apply, get, is_ready, isolate, run, wait_for

PROGRAM = pathlib.Path(sys.argv[1]).resolve()
ROOT = HERE.parent.parent
K8S = ROOT / "k8s"
MASTERS = [f"efc-master-{i}" for i in range(3)]
ENDPOINT = f"endpoint={STORE}"
# What users are promised.
LEADER_SECONDS = 60
SECRET_SECONDS = 120
# For everything else, on a busy machine.
TIMEOUT = 180


def kubectl(*arguments):
    return run("kubectl", "-n", "efc", *arguments)


def efc(*arguments):
    masters = ",".join(f"{name}.efc-master.efc.svc:7480" for name in MASTERS)
    keys = [f"AWS_ACCESS_KEY_ID={STORE_ROOT[0]}", f"AWS_SECRET_ACCESS_KEY={STORE_ROOT[1]}"]
    return json.loads(run("env", *keys, PROGRAM, *arguments, "--master", masters, "--pki", STATE / "admin", "-o", "json"))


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


def add_key(key):
    run("mc", "admin", "user", "add", "store", key, f"{key}-secret")
    run("mc", "admin", "policy", "attach", "store", "readwrite", "--user", key)


def application(node, attributes, **csi):
    """Returns a pod that runs load.py on `node`, with its volume and its claim."""
    name, size = f"load-{node}", {"storage": "1Gi"}
    csi = {"driver": "csi.efc.io", "volumeHandle": name, "volumeAttributes": attributes, **csi}
    directories = {"usr": "/usr", "test": str(HERE), "out": str(STATE / "out")}
    mounts = [{"name": name, "mountPath": f"/{name}", "readOnly": name in ("usr", "test")} for name in ["data", *directories]]
    volumes = [{"name": name, "hostPath": {"path": path}} for name, path in directories.items()]
    specs = {
        "PersistentVolume": {"capacity": size, "accessModes": ["ReadWriteMany"], "csi": csi},
        "PersistentVolumeClaim": {"volumeName": name, "accessModes": ["ReadWriteMany"], "resources": {"requests": size}},
        "Pod": {
            "nodeName": node,
            "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "load", "image": "test.local/shell:1", "command": ["/usr/bin/python3", "/test/load.py"], "volumeMounts": mounts}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}, *volumes],
        },
    }
    return [{"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec} for kind, spec in specs.items()]


def reports(node):
    path = STATE / f"out/load-{node}"
    return path.read_text().splitlines() if path.exists() else []


def check_load(nodes=NODES):
    """Waits until the applications make progress, and checks all that they have reported."""
    before = {node: len(reports(node)) for node in nodes}
    wait_for("the applications", TIMEOUT, lambda: all(len(reports(node)) > count + 1 for node, count in before.items()))
    lines = [line for node in NODES for line in reports(node)]
    errors = [line for line in lines if not line.startswith("count ")]
    assert not errors, "\n".join(errors[:10])
    assert len(set(lines)) == len(lines), "two pods held the lock at once"
    return len(lines)


def mount_processes():
    """Returns the pids of the mount processes on all nodes."""
    found = subprocess.run("grep -lsx efc-mount /proc/[0-9]*/comm", shell=True, capture_output=True, text=True)
    return {int(path.split("/")[2]) for path in found.stdout.split()}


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

    def check_masters(self):
        wait_for("a leader", LEADER_SECONDS, lambda: efc("sessions") is not None)
        assert definitions() == self.definitions, "the masters have lost something"

    def start_kubernetes(self):
        self.cluster.start()

    def install_the_chart(self):
        run("kubectl", "create", "namespace", "efc")
        run("kubectl", "label", "namespace", "efc", "pod-security.kubernetes.io/enforce=privileged")
        # The controller needs the images of the CSI provisioner and resizer, which are not here.
        run("helm", "install", "efc", K8S / "chart", "-n", "efc", "--set", f"image.tag=old,controller.replicas=0,workloadIdentity.awsEndpoint={STORE}")
        run("mc", "mb", "store/data", "store/backups")
        add_key("first")
        (STATE / "admin").mkdir()
        for name, content in get("-n", "efc", "secret", "efc-pki-admin")["data"].items():
            (STATE / "admin" / name).write_bytes(base64.b64decode(content))
        wait_for_pods()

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
        efc("dataset", "create", "data", "s3://data", "-O", ENDPOINT)
        efc("volume", "create", "data", "s3://data", "-O", ENDPOINT, "--size", "1GiB")
        self.definitions = definitions()
        (STATE / "out").mkdir()
        bucket, key = {"source": "s3://data", "options": ENDPOINT}, {"name": "key", "namespace": "default"}
        # MinIO derives the role's name from the audience.
        role = base64.urlsafe_b64encode(hashlib.sha1(b"sts.amazonaws.com").digest()).decode().rstrip("=")
        apply(
            secret("key", "first"),
            *application("n1", bucket, nodePublishSecretRef=key),
            *application("n2", {"source": "dataset://data"}, nodePublishSecretRef=key),
            *application("n3", {**bucket, "roleArn": f"arn:minio:iam:::role/{role}"}),
        )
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
        kubectl("delete", "pod", *MASTERS[1:])
        self.check_masters()
        check_load()

    def delete_every_pod(self):
        before = homes()
        kubectl("delete", "pods", "--all")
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
        self.cluster.cut_power(node)
        apply(secret("backup", "second", "efc"))
        # The test starts the job itself, so its schedule is a leap day.
        backup = f"backup.schedule=0 0 29 2 *,backup.to=s3://backups,backup.secret=backup,backup.options={ENDPOINT}"
        run("helm", "upgrade", "efc", K8S / "chart", "-n", "efc", "--reset-then-reuse-values", "--set", f"image.tag=new,{backup}")

        def is_new(pod):
            return pod["spec"]["containers"][0]["image"].endswith(":new") and is_ready(pod)

        wait_for("two new masters", TIMEOUT, lambda: sum(map(is_new, pods("master"))) == 2)
        self.check_masters()
        check_load([other for other in NODES if other != node])
        self.cluster.boot(node)
        wait_for("the end of the upgrade", TIMEOUT, lambda: all(map(is_new, pods())))
        wait_for_pods()
        check_load()

    def lose_disks(self, names):
        for name, node in homes().items():
            for directory in (STATE / node / "lib/efc/masters").glob(f"*/{name}") if name in names else []:
                shutil.rmtree(directory)
        kubectl("delete", "pod", *names)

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
        efc("restore", f"s3://backups/{name}", "-O", ENDPOINT)
        self.check_masters()
        check_load()

    def add_a_gateway_and_a_scheduled_copy(self):
        kubectl("create", "secret", "generic", "clients", "--from-literal=keys=client:word write=data")
        kubectl("create", "secret", "generic", "store", "--from-literal=AWS_ACCESS_KEY_ID=second", "--from-literal=AWS_SECRET_ACCESS_KEY=second-secret")
        values = {
            "gateway": {"replicas": 1, "noTls": True, "keysSecret": "clients", "envSecret": "store", "options": "rw"},
            "syncs": {"copy": {"schedule": "0 0 29 2 *", "args": ["dataset://data/sent", "s3://backups/copy", "--to", ENDPOINT], "envSecret": "store"}},
        }
        run("helm", "upgrade", "efc", K8S / "chart", "-n", "efc", "--reset-then-reuse-values", "-f", "-", stdin=json.dumps(values))
        wait_for("the gateway", TIMEOUT, lambda: any(map(is_ready, pods("gateway"))))
        url = f"http://{pods('gateway')[0]['status']['podIP']}:7490/webhdfs/v1/data/sent/file?op=CREATE&data=true"
        run("curl", "--fail-with-body", "--noproxy", "*", "-u", "client:word", "-XPUT", "-d", "text", url)
        kubectl("create", "job", "copy", "--from=cronjob/efc-sync-copy")
        kubectl("wait", "--for=condition=Complete", "job/copy", "--timeout=100s")
        assert run("mc", "cat", "store/backups/copy/file") == "text"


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
        test.drain_a_node,
        test.revoke_the_old_key,
        test.upgrade_while_a_node_is_down,
        test.rebuild_from_the_last_disk,
        test.restore_the_scheduled_backup,
        test.add_a_gateway_and_a_scheduled_copy,
    ]:
        try:
            step()
        except (AssertionError, subprocess.TimeoutExpired):
            subprocess.run("kubectl get pods -A -o wide; kubectl get events -A | tail -n 30", shell=True, timeout=60)
            raise
        print(f"{time.monotonic() - begun:4.0f} s  ok: {step.__name__.replace('_', ' ')}")


isolate(make_images, main)
