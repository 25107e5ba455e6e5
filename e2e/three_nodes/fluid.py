"""Imitates what Fluid's controllers make of a CacheRuntime, a DataLoad and an EFCRuntime.

Fluid runs masters and workers in its own kind of StatefulSet. Here that object is inert, and an
ordinary StatefulSet of the same name creates the pods.
"""

import json

import yaml
from cluster import HERE, apply, get, run

NAME = "photos"
# A node's root directory is the machine's, so Fluid's directory moves to the node's own /run.
MOUNT_ROOT = "/run/runtime-mnt"
TARGET = f"{MOUNT_ROOT}/cache/default/{NAME}/cache-fuse"
KINDS = {"Dataset": "data.fluid.io", "CacheRuntime": "data.fluid.io", "EFCRuntime": "data.fluid.io", "AdvancedStatefulSet": "workload.fluid.io"}


def manifests(name):
    text = (HERE.parent.parent / "k8s/fluid" / name).read_text()
    return list(yaml.safe_load_all(text.replace("efc:1.0.0", "efc:new").replace("/runtime-mnt", MOUNT_ROOT)))


def install():
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1alpha1", "served": True, "storage": True, "schema": schema}]
    for kind, group in KINDS.items():
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": f"{kind.lower()}s"}, "versions": versions}
        apply({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": f"{kind.lower()}s.{group}"}, "spec": spec})
    run("kubectl", "wait", "--for=condition=Established", "crd", "--all")
    apply(*manifests("operator.yaml"))


def owner_of(kind, name):
    """Creates a dataset and its runtime. Returns a function that makes an object which the runtime owns."""
    apply(*({"apiVersion": "data.fluid.io/v1alpha1", "kind": kind, "metadata": {"name": name}} for kind in ["Dataset", kind]))
    owner = {"apiVersion": "data.fluid.io/v1alpha1", "kind": kind, "name": name, "uid": get(kind, name)["metadata"]["uid"]}

    def owned(version, kind, name, labels={}, **fields):
        return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": labels, "ownerReferences": [owner]}, **fields}

    return owned


def create(source, endpoint, secret, client_options):
    """Creates the dataset and its runtime, with three masters, two workers and a client on each node."""
    topology = manifests("cache-runtime-class.yaml")[0]["topology"]
    owned = owner_of("CacheRuntime", NAME)
    keys = {"access-key": f"/etc/fluid/secrets/{secret}/akId", "secret-key": f"/etc/fluid/secrets/{secret}/akSecret"}
    mount = {"mountPoint": source, "name": "all", "path": "/", "options": {"endpoint": endpoint}, "encryptOptions": keys}
    # The README's dataset names its source, and no more.
    if source.startswith("nfs:"):
        mount = {"mountPoint": source, "name": "train", "path": "/train"}
    config, objects = {"mounts": [mount], "accessModes": ["ReadWriteMany"], "targetPath": TARGET}, []
    for part, replicas in [("master", 3), ("worker", 2), ("client", 0)]:
        name, pod = f"{NAME}-{part}", topology[part]["template"]["spec"]
        config[part] = {"name": name, "replicas": replicas, "service": {"name": f"svc-{name}"}, "options": topology[part].get("options", {})}
        variables = dict(DATASET_NAME=NAME, DATASET_NAMESPACE="default", RUNTIME_COMPONENT_TYPE=part, RUNTIME_MOUNT_PATH=TARGET)
        variables.update(RUNTIME_CONFIG_PATH="/etc/fluid/config/runtime.json")
        volumes = [("/etc/fluid/config", {"configMap": {"name": NAME}}, {}), (f"/etc/fluid/secrets/{secret}", {"secret": {"secretName": secret}}, {})]
        if part == "worker":
            volumes.append(("/dev/shm", {"emptyDir": {"medium": "Memory"}}, {}))
            config[part]["tieredStoreLevels"] = [{"mountPaths": ["/dev/shm"], "mediumType": "MEM", "quotas": ["64Mi"]}]
        if part == "client":
            volumes.append((TARGET, {"hostPath": {"path": TARGET, "type": "DirectoryOrCreate"}}, {"mountPropagation": "Bidirectional"}))
            config[part]["options"] = client_options
        first = pod["containers"][0]
        first.pop("resources", None)
        first["env"] += [{"name": f"FLUID_{name}", "value": value} for name, value in variables.items()]
        for number, (path, volume, more) in enumerate(volumes):
            pod["volumes"].append({"name": f"fluid-{number}", **volume})
            first["volumeMounts"].append({"name": f"fluid-{number}", "mountPath": path, **more})
        labels = {"cacheruntime.fluid.io/name": NAME, "cacheruntime.fluid.io/component-name": name}
        spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
        if part == "client":
            objects.append(owned("apps/v1", "DaemonSet", name, spec=spec))
            continue
        spec.update(replicas=replicas, serviceName=f"svc-{name}", podManagementPolicy="Parallel")
        objects.append(owned("v1", "Service", f"svc-{name}", spec={"clusterIP": "None", "publishNotReadyAddresses": True, "selector": labels}))
        objects.append(owned("workload.fluid.io/v1alpha1", "AdvancedStatefulSet", name, labels, spec=spec))
        objects.append(owned("apps/v1", "StatefulSet", name, spec=spec))
    apply(owned("v1", "ConfigMap", NAME, data={"runtime.json": json.dumps(config)}), *objects)


def loader():
    """Returns the pod of a DataLoad, which has the runtime's configuration and no Secret."""
    command = manifests("cache-runtime-class.yaml")[0]["dataOperationSpecs"][0]["command"]
    container = {"name": "dataloader", "image": "efc.io/efc:new", "command": command}
    container["volumeMounts"] = [{"name": "config", "mountPath": "/etc/fluid/config"}]
    spec = {"restartPolicy": "Never", "containers": [container], "volumes": [{"name": "config", "configMap": {"name": NAME}}]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "loader", "labels": {"role": "dataload-pod", "app": "cache"}}, "spec": spec}


def create_efc_runtime(name, source):
    """Creates what Fluid's chart renders for the EFCRuntime in Alibaba's article, which has three workers."""
    owned = owner_of("EFCRuntime", name)
    arguments = {
        "master": [source, "/efc/efc-master", f"client_owner=default-{name}-master"],
        "worker": [f"cache_media=/dev/shm/default/{name},server_port=14555,cache_capacity_gb=15,tmpfs=true"],
        "fuse": [source, "/efc/efc-fuse", f"g_tier_EnableClusterCache=true,assign_uuid=default-{name}-fuse"],
    }
    for part, replicas in [("fuse", None), ("worker", 3), ("master", 1)]:
        labels = {"app": "efc", "release": name, "role": f"efc-{part}"}
        container = {"name": f"efc-{part}", "image": "efc.io/efc:new-root", "command": ["/entrypoint.sh"], "args": [part, *arguments[part]]}
        pod = {"containers": [container], "terminationGracePeriodSeconds": 5}
        spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
        if replicas:
            spec.update(replicas=replicas, serviceName=f"{name}-{part}", podManagementPolicy="Parallel" if part == "worker" else "OrderedReady")
        else:
            spec["updateStrategy"] = {"type": "OnDelete"}
            container["securityContext"] = {"privileged": True}
            container["readinessProbe"] = {"exec": {"command": ["grep", "fuse.aliyun-alinas-efc", "/proc/mounts"]}, "periodSeconds": 1}
            container["volumeMounts"] = [{"name": "mount", "mountPath": "/efc", "mountPropagation": "Bidirectional"}]
            pod["volumes"] = [{"name": "mount", "hostPath": {"path": f"{MOUNT_ROOT}/efc/default/{name}", "type": "DirectoryOrCreate"}}]
        apply(owned("apps/v1", "StatefulSet" if replicas else "DaemonSet", f"{name}-{part}", labels, spec=spec))


def pods(part=None):
    selector = f"cacheruntime.fluid.io/component-name={NAME}-{part}" if part else "cacheruntime.fluid.io/name"
    return get("pods", "-l", selector)["items"]


def volume():
    """Returns a pod's volume for the dataset, and the fields of its mount. Kubelet then makes a bind mount, as Fluid's driver does."""
    return {"hostPath": {"path": TARGET.removesuffix("/cache-fuse")}}, {"subPath": "cache-fuse"}
