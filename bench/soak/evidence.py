"""Shows that the run has used each feature and filled each cache. A row is a value and the least that it must be.

The counters are those of the first host, because a restart would reset them.
"""

import contextlib, http.client, re, ssl

from hosts import admin
from loads import CHURN_FILES, RECENT_CHANGES
from world import DIRECTORIES, DRAFTS, GATEWAY, MOUNTS, WRITEBACK, metrics_port


def metrics(host, port):
    """Returns a function that adds up a process's series with a name and some labels."""
    tls = ssl.create_default_context(cafile="admin/ca.crt")
    tls.check_hostname = False
    tls.load_cert_chain("admin/tls.crt", "admin/tls.key")
    with contextlib.closing(http.client.HTTPSConnection(host.ip, port, timeout=30, context=tls)) as connection:
        connection.request("GET", "/metrics")
        samples = re.findall(r"^(\w+)(\S*) (\S+)$", connection.getresponse().read().decode(), re.MULTILINE)

    def total(name, **labels):
        wanted = [f'{label}="{value}"' for label, value in labels.items()]
        return round(sum(float(value) for found, has, value in samples if found == name and all(w in has for w in wanted)))

    return total


def of_features(world, notes, faults):
    """Returns the rows for the features."""
    def counter(dataset, name, **labels):
        return metrics(world.hosts[0], metrics_port(dataset))(name, **labels)

    rows = {name: (notes[name], 1) for name in (f"{dataset}: files closed before the store had them" for dataset in WRITEBACK)}
    for dataset in DRAFTS:
        name = f"{dataset}: reads of a checkpoint during its save"
        rows[name] = notes[name], 1
    zones = re.findall(r'"zone": ?"(\w+)"', admin("ring show --json"))
    versions = world.snapshot.value + 1
    return rows | {
        "zones in the ring": (len(set(zones)), 2),
        "neighbour: requests that waited for its silent bucket": (world.neighbour.requests, min(1, faults["noisy_neighbour"])),
        "s3-rep: calls that waited only for replicas": (counter("s3-rep", "efc_replicated_writes_total", outcome="replicas"), 1),
        "s3-rep: files that workers uploaded for a dead mount": (world.rescued, min(1, faults["lose_mount"])),
        "s3-snapshot: versions that were read": (sum(notes[f"snapshot {n}: loads"] > 0 for n in range(versions)), max(2, versions - 1)),
        "s3-snapshot: opens that were passed through": (counter("s3-snapshot", "efc_fuse_passthrough_opens_total"), 1),
        # Nothing but an announcement makes this mount read ahead.
        "s3-announced: reads whose data was waiting": (counter("s3-announced", "efc_read_hits_total", tier="client"),
                                                       max(1, notes["n0 s3-announced: announced reads"] // 4)),
    }


def of_caches(world, counts, before):
    """Returns the rows for the caches, each with its highest value so far.

    Listings, attributes and recent changes have no gauge in a mount or a gateway. For those, the rows show
    that more has passed through them than they can hold.
    """
    host, rows = world.hosts[0], {}
    worker = metrics(host, metrics_port("worker"))
    for tier in ("memory", "disk"):
        used, capacity = (worker(f"efc_cache_{what}_bytes", tier=tier) for what in ("used", "capacity"))
        rows[f"worker: percent of the {tier} tier"] = 100 * used // max(capacity, 1), 90
        rows[f"worker: evictions from the {tier} tier"] = worker("efc_cache_evictions_total", tier=tier, reason="capacity"), 1
    used, total = (worker(f"efc_budget_{what}_bytes", budget="listings") for what in ("used", "total"))
    rows["worker: percent of the listings"] = 100 * used // max(total, 1), 85  # It evicts down to 90.
    for dataset in MOUNTS:
        with open(f"{host.dir}/mount-{dataset}.log") as log:
            rows[f"mount {dataset}: has logged that names fill its budget"] = log.read().count("cached names have filled"), 1
        rows[f"mount {dataset}: directories walked"] = counts[f"{dataset} walk"], DIRECTORIES
    for dataset in GATEWAY:
        rows[f"gateway {dataset}: directories walked"] = counts[f"{dataset} gateway walk"], DIRECTORIES
    for name, kind in (("mount nfs", "nfs churn"), ("mount nfs-wb", "nfs-wb churn"), ("gateway nfs", "nfs gateway churn")):
        rows[f"{name}: files created"] = counts[kind] * CHURN_FILES, RECENT_CHANGES
    return {name: max(row, before.get(name, row)) for name, row in rows.items()}
