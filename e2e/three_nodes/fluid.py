"""Imitates what Fluid's controllers make of k8s/fluid/cache-runtime-class.yaml and a CacheRuntime.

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
KINDS = {"Dataset": "data.fluid.io", "CacheRuntime": "data.fluid.io", "AdvancedStatefulSet": "workload.fluid.io"}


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


def create(source, endpoint, secret, client_options):
    """Creates the dataset and its runtime, with three masters, two workers and a client on each node."""
    topology = manifests("cache-runtime-class.yaml")[0]["topology"]
    apply(*({"apiVersion": "data.fluid.io/v1alpha1", "kind": kind, "metadata": {"name": NAME}} for kind in ["Dataset", "CacheRuntime"]))
    owner = {"apiVersion": "data.fluid.io/v1alpha1", "kind": "CacheRuntime", "name": NAME, "uid": get("cacheruntime", NAME)["metadata"]["uid"]}

    def owned(version, kind, name, labels={}, **fields):
        return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": labels, "ownerReferences": [owner]}, **fields}

    keys = {"access-key": f"/etc/fluid/secrets/{secret}/akId", "secret-key": f"/etc/fluid/secrets/{secret}/akSecret"}
    mount = {"mountPoint": source, "name": "all", "path": "/", "options": {"endpoint": endpoint}, "encryptOptions": keys}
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


def pods(part=None):
    selector = f"cacheruntime.fluid.io/component-name={NAME}-{part}" if part else "cacheruntime.fluid.io/name"
    return get("pods", "-l", selector)["items"]


def volume():
    """Returns a pod's volume for the dataset, and the fields of its mount. Kubelet then makes a bind mount, as Fluid's driver does."""
    return {"hostPath": {"path": TARGET.removesuffix("/cache-fuse")}}, {"subPath": "cache-fuse"}
